import static java.nio.charset.StandardCharsets.UTF_8;

import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.ExponentialBackoffRetry;

/** Issues unique invoice numbers from any number of processes. */
public class Invoices {
    private static final String LAST = "/shop/last-invoice";

    public static void main(String[] arguments) throws Exception {
        String hosts = arguments[0];
        int count = Integer.parseInt(arguments[1]);
        try (CuratorFramework client =
                CuratorFrameworkFactory.newClient(hosts, new ExponentialBackoffRetry(100, 10))) {
            client.start();
            InterProcessMutex mutex = new InterProcessMutex(client, "/shop/invoicing");
            for (int i = 0; i < count; i++) {
                mutex.acquire();
                try {
                    long last = Long.parseLong(new String(client.getData().forPath(LAST), UTF_8));
                    client.setData().forPath(LAST, Long.toString(last + 1).getBytes(UTF_8));
                    System.out.println(last + 1);
                } finally {
                    mutex.release();
                }
            }
        }
    }
}
