// Runs successive Apache ZooKeeper servers in one JVM, saving a second of startup per server in
// tests that need hundreds. Do not use it as a conformance reference: each server shares static
// state with its predecessors.
//
//   start <zoo.cfg>   -> started         (stops the previous server)
//   quit              -> bye
//
// Failures are reported as "failed <reason>".

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import org.apache.zookeeper.server.ServerConfig;
import org.apache.zookeeper.server.ZooKeeperServerMain;

public final class ManyServers {
    /** Exposes the protected shutdown method. */
    private static final class Server extends ZooKeeperServerMain {
        void stop() {
            shutdown();
        }
    }

    private static Server server;
    private static Thread thread;

    private static void stop() throws InterruptedException {
        if (server != null) {
            server.stop();
            thread.join();
            server = null;
        }
    }

    private static void start(String path) throws Exception {
        stop();
        ServerConfig config = new ServerConfig();
        config.parse(path);
        Server next = new Server();
        Thread serverThread = new Thread(() -> {
            try {
                next.runFromConfig(config);
            } catch (Exception e) {
                System.out.println("failed " + e);
            }
        });
        serverThread.start();
        server = next;
        thread = serverThread;
    }

    public static void main(String[] args) throws Exception {
        BufferedReader commands = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        String line = commands.readLine();
        while (line != null && !line.equals("quit")) {
            try {
                start(line.substring("start ".length()));
                System.out.println("started");
            } catch (Exception e) {
                System.out.println("failed " + e);
            }
            line = commands.readLine();
        }
        stop();
        System.out.println("bye");
    }
}
