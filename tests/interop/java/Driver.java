import com.alibaba.fastjson2.JSONObject;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;

/**
 * The official remoting client, driven from outside: Driver SUBJECT [NAMESRV [ARGUMENT...]]
 * SUBJECT names a class of this folder, which gets the arguments. It only reports what the client saw, and the caller judges.
 * The exit code is 1 if the subject throws.
 */
public class Driver {
    static final PrintStream out = new PrintStream(System.out, true, StandardCharsets.UTF_8);
    private static final BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));

    interface Handler {
        Object answer(String line) throws Exception;
    }

    public static void main(String[] words) {
        System.setOut(System.err);  // libraries that print must not disturb the results
        int code = 0;
        try {
            if (words.length > 1) Clients.nameServer = words[1];
            Subject subject = (Subject) Class.forName(words[0]).getDeclaredConstructor().newInstance();
            subject.run(Arrays.stream(words).skip(2).toArray(String[]::new));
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

    static void say(Object line) {
        out.print(line + "\n");
    }

    /** Answers each line of the input with {"ok":...} or {"error":...}. */
    static void serve(Handler handler) throws IOException {
        say("{\"ready\":true}");
        for (String line; (line = read()) != null; ) {
            JSONObject answer = new JSONObject();
            try {
                answer.put("ok", handler.answer(line));
            } catch (Throwable error) {
                answer.put("error", error.getClass().getSimpleName() + ": " + error.getMessage());
            }
            say(answer.toJSONString());
        }
    }
}
