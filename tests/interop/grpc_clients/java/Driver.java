import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.util.Arrays;

/**
 * The official gRPC client, driven from outside: Driver SUBJECT [ARGUMENT...]
 * SUBJECT names a class of this folder, which gets the arguments. The exit code is 1 if it throws.
 */
public class Driver {
    private static final BufferedReader in = new BufferedReader(new InputStreamReader(System.in, UTF_8));

    public static void main(String[] words) {
        int code = 0;
        try {
            Subject subject = (Subject) Class.forName(words[0]).getDeclaredConstructor().newInstance();
            subject.run(Arrays.copyOfRange(words, 1, words.length));
        } catch (Throwable error) {
            error.printStackTrace();
            code = 1;
        }
        Runtime.getRuntime().halt(code);  // the client's threads would keep the process alive
    }

    /** The next line of the input, or null at its end. */
    static String read() throws IOException {
        return in.readLine();
    }

    static void say(String line) {
        System.out.println(line);
    }
}
