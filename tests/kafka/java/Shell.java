import com.google.gson.Gson;
import java.io.*;
import java.lang.reflect.*;
import java.util.*;

/**
 * Runs the main methods of many tools in one JVM, because a new JVM for each would take seconds. Commands and results are lines of
 * JSON. The argument is the name of Kafka's class Exit, whose package depends on the version.
 */
public class Shell {
    record Command(String Class, String[] Args, String Stdin) {}

    record Result(int Code, String Stdout, String Stderr) {}

    /** Unwinds a tool that has called Exit.exit. */
    static class Exited extends Error {}

    static final ByteArrayOutputStream stdout = new ByteArrayOutputStream(), stderr = new ByteArrayOutputStream();
    static final List<Runnable> shutdownHooks = new ArrayList<>();
    /** The tool's calls of Exit.exit. Only the first counts: a tool may catch Exited, and exit again. */
    static final List<Integer> exitCodes = new ArrayList<>();

    public static void main(String[] args) throws Exception {
        var commands = new BufferedReader(new InputStreamReader(System.in));
        PrintStream results = System.out;
        System.setOut(new PrintStream(stdout, true));
        System.setErr(new PrintStream(stderr, true));
        intercept(args[0], "setShutdownHookAdder", "ShutdownHookAdder", (proxy, method, values) -> shutdownHooks.add((Runnable) values[1]));
        intercept(args[0], "setExitProcedure", "Procedure", (proxy, method, values) -> {
            exitCodes.add((Integer) values[0]);
            throw new Exited();
        });
        var json = new Gson();
        for (String line = commands.readLine(); line != null; line = commands.readLine()) {
            results.println(json.toJson(run(json.fromJson(line, Command.class))));
        }
    }

    static void intercept(String exit, String setter, String callback, InvocationHandler handler) throws Exception {
        Class<?> type = Class.forName(exit + "$" + callback);
        Class.forName(exit).getMethod(setter, type).invoke(null, Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type}, handler));
    }

    static Result run(Command command) {
        stdout.reset();
        stderr.reset();
        shutdownHooks.clear();
        exitCodes.clear();
        System.setIn(new ByteArrayInputStream(command.Stdin.getBytes()));
        try {
            Class.forName(command.Class).getMethod("main", String[].class).invoke(null, (Object) command.Args);
        } catch (ReflectiveOperationException e) {
            if (!(e.getCause() instanceof Exited)) {
                e.printStackTrace();
                exitCodes.add(1);
            }
        }
        shutdownHooks.forEach(Runnable::run);
        return new Result(exitCodes.isEmpty() ? 0 : exitCodes.get(0), stdout.toString(), stderr.toString());
    }
}
