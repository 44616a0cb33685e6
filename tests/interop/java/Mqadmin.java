// Since 5
import com.alibaba.fastjson2.JSON;
import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.Timer;
import java.util.TimerTask;
import org.apache.rocketmq.tools.command.MQAdminStartup;

/**
 * Many mqadmin commands in one JVM: each line of input is a JSON array of arguments, each line of output what the command printed.
 */
class Mqadmin extends MQAdminStartup implements Subject {
    public void run(String[] arguments) throws Exception {
        hurryShutdowns(Thread.currentThread());
        Driver.serve(line -> output(JSON.parseArray(line).toArray(new String[0])));
    }

    /** A client that shuts down waits for a thread that sleeps up to 3 s. This wakes that thread. */
    private static void hurryShutdowns(Thread main) {
        new Timer(true).schedule(new TimerTask() {
            public void run() {
                if (main.getState() != Thread.State.TIMED_WAITING) return;
                if (Arrays.stream(main.getStackTrace()).noneMatch(frame -> frame.getClassName().endsWith("ServiceThread"))) return;
                Thread[] threads = new Thread[Thread.activeCount() + 16];
                for (int i = Thread.enumerate(threads) - 1; i >= 0; i--) {
                    if (threads[i].getName().equals("NettyEventExecutor")) threads[i].interrupt();
                }
            }
        }, 30, 30);
    }

    /** Runs one command, and returns what it printed. */
    static String output(String[] words) {
        PrintStream out = System.out, err = System.err;
        ByteArrayOutputStream bytes = new ByteArrayOutputStream();
        System.setOut(new PrintStream(bytes, true, StandardCharsets.UTF_8));
        System.setErr(System.out);
        try {
            SUB_COMMANDS.clear(); // main0 adds its commands each time, and a used one may not be used again
            main0(words, null);
        } catch (Throwable error) {
            error.printStackTrace();
        }
        System.setOut(out);
        System.setErr(err);
        return bytes.toString(StandardCharsets.UTF_8);
    }
}
