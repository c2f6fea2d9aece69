// Apache Curator versions of the workloads in `recipes.rs`, `overload.rs`, `elections.rs`,
// `queues.rs` and `caches.rs`. Each contender has a dedicated thread, and except in `tasks` and
// `held-semaphore` a dedicated session.
//
// Reads one command per line from stdin, and prints one line of JSON when the run completes:
//
//   <host:port> <path> mutex <contenders> <warm ms> <measured ms>
//   <host:port> <path> tasks:<threads per session> <sessions> <warm ms> <measured ms>
//   <host:port> <path> cold-keys 1 <warm ms> <measured ms>
//   <host:port> <path> overload:<calls per second> <contenders> <warm ms> <measured ms>
//   <host:port> <path> naive-overload:<calls per second> <contenders> <warm ms> <measured ms>
//   <host:port> <path> semaphore:<leases> <contenders> <warm ms> <measured ms>
//   <host:port> <path> held-semaphore:<leases> <sessions> <warm ms> <measured ms>
//   <host:port> <path> latch <contenders> <warm ms> <measured ms>
//   <host:port> <path> latch:dies <contenders> <warm ms> <measured ms>
//   <host:port> <path> put:<items> <producers> 0 0
//   <host:port> <path> take:<items> <consumers> 0 0
//   <host:port> <path> take-pipelined:<items> <consumers> 0 0
//   <host:port> <path> cache <nodes> 0 0
//
// The program exits if a contender fails or the number of concurrent holders exceeds the limit.

import com.sun.management.OperatingSystemMXBean;
import java.io.BufferedReader;
import java.io.DataInputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.OutputStream;
import java.io.PrintStream;
import java.lang.management.ManagementFactory;
import java.net.Socket;
import java.net.SocketException;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Paths;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.LockSupport;
import java.util.concurrent.locks.ReentrantLock;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.framework.recipes.cache.CuratorCacheListener;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.framework.recipes.locks.Lease;
import org.apache.curator.framework.recipes.queue.DistributedQueue;
import org.apache.curator.framework.recipes.queue.QueueBuilder;
import org.apache.curator.framework.recipes.queue.QueueConsumer;
import org.apache.curator.framework.recipes.queue.QueueSerializer;
import org.apache.curator.framework.state.ConnectionState;
import org.apache.curator.retry.RetryOneTime;
import org.apache.zookeeper.ZooKeeper;

public final class CuratorLoad {
    private static final int SESSION_TIMEOUT_MS = 30_000;
    private static final int CONNECTION_TIMEOUT_MS = 15_000;
    /** How long a leader keeps leadership after all other participants have queued. */
    private static final int TERM_MS = 20;
    private static final int OVERLOAD_TIMEOUT_MS = 1_000;
    private static final int LEASE_HOLD_MS = 20;
    /** The threads of a pipelined consumer: one for each item that `queues.rs` prefetches. */
    private static final int CONSUMER_THREADS = 64;

    /** Acquires a lock or lease and returns the action that releases it. */
    private interface Recipe {
        Release acquire() throws Exception;
    }

    private interface Release {
        void run() throws Exception;
    }

    private final int limit;
    private final long from;
    private final long until;
    private int holders;
    private int grants;
    /** The nanoTime at which the latest release started, or 0 before the first release. */
    private long released;
    private long[] handovers = new long[1 << 16];
    private int recorded;

    private CuratorLoad(int limit, long warmMs, long measuredMs) {
        this.limit = limit;
        from = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(warmMs);
        until = from + TimeUnit.MILLISECONDS.toNanos(measuredMs);
    }

    private synchronized void granted(long now) {
        holders++;
        if (holders > limit) {
            throw new IllegalStateException(holders + " concurrent holders exceed the limit of " + limit);
        }
        if (now - from < 0 || now - until >= 0) {
            return;
        }
        grants++;
        if (limit == 1 && released != 0) {
            if (recorded == handovers.length) {
                handovers = Arrays.copyOf(handovers, 2 * recorded);
            }
            handovers[recorded++] = now - released;
        }
    }

    private synchronized void releasing() {
        holders--;
        released = System.nanoTime();
    }

    private void contend(Recipe recipe, int holdMs) {
        try {
            long now;
            do {
                Release release = recipe.acquire();
                now = System.nanoTime();
                granted(now);
                if (holdMs > 0) {
                    Thread.sleep(holdMs);
                }
                releasing();
                release.run();
            } while (now - until < 0);
        } catch (Exception | AssertionError e) {
            e.printStackTrace();
            System.exit(1);
        }
    }

    private boolean isFinished() {
        return System.nanoTime() - until >= 0;
    }

    /** Starts a timed call on a thread of its own at every interval, until the run ends. */
    private void overload(CuratorFramework client, String path, long intervalNanos, boolean isNaive) {
        InterProcessMutex mutex = new InterProcessMutex(client, path);
        // This keeps a session's other calls out of the mutex's queue, which each waiter lists.
        Lock sessionLock = new ReentrantLock(true);
        ExecutorService calls = Executors.newCachedThreadPool();
        for (long next = System.nanoTime(); !isFinished(); next += intervalNanos) {
            LockSupport.parkNanos(next - System.nanoTime());
            // A lock of its own lets every call through.
            Lock local = isNaive ? new ReentrantLock() : sessionLock;
            calls.execute(() -> call(local, mutex));
        }
        // Ending the session is much faster than letting thousands of calls leave the queue.
        calls.shutdownNow();
        client.close();
        try {
            if (!calls.awaitTermination(2, TimeUnit.MINUTES)) {
                throw new IllegalStateException("calls still running after 2 minutes");
            }
        } catch (InterruptedException | IllegalStateException e) {
            e.printStackTrace();
            System.exit(1);
        }
    }

    /** Acquires {@code local} and then the mutex, within one timeout. */
    private void call(Lock local, InterProcessMutex mutex) {
        long deadline = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(OVERLOAD_TIMEOUT_MS);
        try {
            // A call that reached the mutex with no time left would only create and delete a node.
            if (!local.tryLock(OVERLOAD_TIMEOUT_MS / 2, TimeUnit.MILLISECONDS)) {
                return;
            }
            try {
                if (mutex.acquire(deadline - System.nanoTime(), TimeUnit.NANOSECONDS)) {
                    granted(System.nanoTime());
                    releasing();
                    mutex.release();
                }
            } finally {
                local.unlock();
            }
        } catch (Exception e) {
            // The calls that remain at the end are interrupted.
            if (!isFinished()) {
                e.printStackTrace();
                System.exit(1);
            }
        }
    }

    private void elect(CuratorFramework client, String server, String path, int participants, boolean dies) {
        try {
            boolean last;
            do {
                LeaderLatch latch = new LeaderLatch(client, path);
                latch.start();
                latch.await();
                granted(System.nanoTime());
                while (!isFinished() && latch.getParticipants().size() < participants) {
                    Thread.sleep(1);
                }
                if (!isFinished()) {
                    Thread.sleep(TERM_MS);
                }
                last = isFinished();
                if (last || !dies) {
                    releasing();
                    latch.close();
                } else {
                    CuratorFramework dead = client;
                    client = connect(server);
                    kill(server, dead.getZookeeperClient().getZooKeeper());
                    // Closing blocks on a reconnect; keep that out of the handover measurement.
                    new Thread(() -> close(latch, dead)).start();
                }
            } while (!last);
            client.close();
        } catch (Exception | AssertionError e) {
            e.printStackTrace();
            System.exit(1);
        }
    }

    private static void close(LeaderLatch latch, CuratorFramework client) {
        try {
            latch.close();
        } catch (IOException e) {
            e.printStackTrace();
            System.exit(1);
        }
        client.close();
    }

    /** Closes a session from another connection. The handover is timed from the first send. */
    private void kill(String server, ZooKeeper client) throws IOException {
        String[] address = server.split(":");
        byte[] password = client.getSessionPasswd();
        // A connect request for the session, pipelined with a closeSession request.
        ByteBuffer requests = ByteBuffer.allocate(45 + password.length);
        requests.putInt(29 + password.length).putInt(0).putLong(0).putInt(10_000).putLong(client.getSessionId());
        requests.putInt(password.length).put(password).put((byte) 0);
        requests.putInt(8).putInt(1).putInt(-11);
        boolean alive = true;
        for (boolean first = true; alive; first = false) {
            try (Socket connection = new Socket(address[0], Integer.parseInt(address[1]))) {
                if (first) {
                    releasing();
                }
                connection.getOutputStream().write(requests.array());
                DataInputStream replies = new DataInputStream(connection.getInputStream());
                replies.readInt();
                replies.readInt();
                // The negotiated timeout is 0 once the session is closed. Otherwise, retry: the
                // client may have reclaimed the session before the close was processed.
                alive = replies.readInt() > 0;
                while (replies.read() >= 0) {}
            } catch (SocketException e) {
                // After rejecting the session, the server resets the connection because the second
                // request is unread.
                alive = first;
            }
        }
    }

    private static CuratorFramework connect(String server) throws InterruptedException {
        CuratorFramework client = CuratorFrameworkFactory.newClient(
                server, SESSION_TIMEOUT_MS, CONNECTION_TIMEOUT_MS, new RetryOneTime(100));
        client.start();
        if (!client.blockUntilConnected(CONNECTION_TIMEOUT_MS, TimeUnit.MILLISECONDS)) {
            throw new IllegalStateException("failed to connect to " + server);
        }
        return client;
    }

    private static Recipe recipe(CuratorFramework client, String path, int leases) {
        if (leases == 0) {
            InterProcessMutex mutex = new InterProcessMutex(client, path);
            return () -> {
                mutex.acquire();
                return mutex::release;
            };
        }
        InterProcessSemaphoreV2 semaphore = new InterProcessSemaphoreV2(client, path, leases);
        return () -> {
            Lease lease = semaphore.acquire();
            return () -> semaphore.returnLease(lease);
        };
    }

    /** Acquires the mutex of a new key under {@code path} each time. */
    private static Recipe coldKeys(CuratorFramework client, String path) {
        return () -> {
            String key = Long.toUnsignedString(ThreadLocalRandom.current().nextLong());
            return recipe(client, path + "/" + key, 0).acquire();
        };
    }

    private static final QueueSerializer<byte[]> SERIALIZER = new QueueSerializer<byte[]>() {
        @Override
        public byte[] serialize(byte[] item) {
            return item;
        }

        @Override
        public byte[] deserialize(byte[] bytes) {
            return bytes;
        }
    };

    private static DistributedQueue<byte[]> startProducer(CuratorFramework client, String path, boolean inBackground)
            throws Exception {
        DistributedQueue<byte[]> queue = QueueBuilder.builder(client, null, SERIALIZER, path)
                .putInBackground(inBackground)
                .buildQueue();
        queue.start();
        return queue;
    }

    /** Starts a consumer that counts down {@code items}. */
    private static DistributedQueue<byte[]> startConsumer(
            CuratorFramework client, String path, CountDownLatch items, Executor executor) throws Exception {
        QueueConsumer<byte[]> consumer = new QueueConsumer<byte[]>() {
            @Override
            public void consumeMessage(byte[] message) {
                items.countDown();
            }

            @Override
            public void stateChanged(CuratorFramework client, ConnectionState state) {}
        };
        DistributedQueue<byte[]> queue = QueueBuilder.builder(client, consumer, SERIALIZER, path)
                .lockPath(path + "-locks")
                .executor(executor)
                .buildQueue();
        queue.start();
        return queue;
    }

    /** Starts the threads at once, so that this is not measured. */
    private static ExecutorService startConsumerThreads() {
        ThreadPoolExecutor pool = new ThreadPoolExecutor(
                CONSUMER_THREADS, CONSUMER_THREADS, 0, TimeUnit.SECONDS, new LinkedBlockingQueue<>());
        pool.prestartAllCoreThreads();
        return pool;
    }

    /** Runs the workload from `queues.rs`. */
    private static String runQueue(String[] fields) throws Exception {
        boolean takes = fields[2].startsWith("take");
        int items = parameter(fields[2]);
        int contenders = Integer.parseInt(fields[3]);
        byte[] item = new byte[100];
        List<CuratorFramework> clients = new ArrayList<>();
        boolean isPipelined = fields[2].startsWith("take-pipelined:");
        List<ExecutorService> pools = new ArrayList<>();
        for (int i = 0; i < contenders; i++) {
            clients.add(connect(fields[0]));
            if (isPipelined) {
                pools.add(startConsumerThreads());
            }
        }
        if (takes) {
            CuratorFramework producer = connect(fields[0]);
            DistributedQueue<byte[]> queue = startProducer(producer, fields[1], true);
            for (int i = 0; i < items; i++) {
                queue.put(item);
            }
            if (!queue.flushPuts(1, TimeUnit.MINUTES)) {
                throw new IllegalStateException("timed out flushing queue puts after 1 minute");
            }
            queue.close();
            producer.close();
        }
        OperatingSystemMXBean system = ManagementFactory.getPlatformMXBean(OperatingSystemMXBean.class);
        long cpu = system.getProcessCpuTime();
        long start = System.nanoTime();
        List<DistributedQueue<byte[]>> queues = new ArrayList<>();
        if (takes) {
            CountDownLatch left = new CountDownLatch(items);
            for (int i = 0; i < contenders; i++) {
                // Curator's default executor runs each item on the queue's own thread.
                Executor executor = isPipelined ? pools.get(i) : Runnable::run;
                queues.add(startConsumer(clients.get(i), fields[1], left, executor));
            }
            if (!left.await(2, TimeUnit.MINUTES)) {
                throw new IllegalStateException(left.getCount() + " items still queued after 2 minutes");
            }
        } else {
            List<Thread> producers = new ArrayList<>();
            for (CuratorFramework client : clients) {
                DistributedQueue<byte[]> queue = startProducer(client, fields[1], false);
                queues.add(queue);
                Thread producer = new Thread(() -> {
                    try {
                        for (int i = 0; i < items; i++) {
                            queue.put(item);
                        }
                    } catch (Exception e) {
                        e.printStackTrace();
                        System.exit(1);
                    }
                });
                producer.start();
                producers.add(producer);
            }
            for (Thread producer : producers) {
                producer.join();
            }
        }
        double seconds = (System.nanoTime() - start) / 1e9;
        double cores = (system.getProcessCpuTime() - cpu) / 1e9 / seconds;
        for (DistributedQueue<byte[]> queue : queues) {
            queue.close();
        }
        for (ExecutorService pool : pools) {
            pool.shutdown();
            if (!pool.awaitTermination(2, TimeUnit.MINUTES)) {
                throw new IllegalStateException("consumers still running after 2 minutes");
            }
        }
        clients.forEach(CuratorFramework::close);
        int all = takes ? items : items * contenders;
        return String.format(
                Locale.ROOT, "{\"rate\":%f,\"p50_us\":null,\"p99_us\":null,\"cores\":%f}", all / seconds, cores);
    }

    /** Runs the workload from `caches.rs`. */
    private static String runCache(String[] fields) throws Exception {
        CuratorFramework client = connect(fields[0]);
        int nodes = Integer.parseInt(fields[3]);
        long before = heap();
        OperatingSystemMXBean system = ManagementFactory.getPlatformMXBean(OperatingSystemMXBean.class);
        long cpu = system.getProcessCpuTime();
        // Curator 5.4 loads at most 65,535 nodes per cache (CURATOR-690), so use one per subtree.
        List<String> parts = client.getChildren().forPath(fields[1]);
        CountDownLatch live = new CountDownLatch(parts.size());
        List<CuratorCache> caches = new ArrayList<>();
        long start = System.nanoTime();
        for (String part : parts) {
            CuratorCache cache = CuratorCache.build(client, fields[1] + "/" + part);
            cache.listenable().addListener(CuratorCacheListener.builder().forInitialized(live::countDown).build());
            cache.start();
            caches.add(cache);
        }
        if (!live.await(2, TimeUnit.MINUTES)) {
            throw new IllegalStateException("cache not initialized after 2 minutes");
        }
        double elapsedMs = (System.nanoTime() - start) / 1e6;
        double cpuMs = (system.getProcessCpuTime() - cpu) / 1e6;
        long resident = resident();
        // The caches do not include the subtrees' common parent.
        int found = caches.stream().mapToInt(CuratorCache::size).sum();
        if (found != nodes - 1) {
            throw new IllegalStateException("cached " + found + " nodes, expected " + (nodes - 1));
        }
        long retainedBytes = heap() - before;
        caches.forEach(CuratorCache::close);
        client.close();
        return String.format(
                Locale.ROOT,
                "{\"live_ms\":%f,\"resident\":%d,\"kept\":%d,\"cpu_ms\":%f}",
                elapsedMs,
                resident,
                retainedBytes,
                cpuMs);
    }

    /** Returns the heap usage in bytes after garbage collection. */
    private static long heap() {
        System.gc();
        System.gc();
        return ManagementFactory.getMemoryMXBean().getHeapMemoryUsage().getUsed();
    }

    private static long resident() throws IOException {
        for (String line : Files.readAllLines(Paths.get("/proc/self/status"))) {
            if (line.startsWith("VmRSS:")) {
                return 1024 * Long.parseLong(line.replaceAll("\\D", ""));
            }
        }
        throw new IOException("VmRSS not found in /proc/self/status");
    }

    private static void sleepUntil(long deadlineNanos) throws InterruptedException {
        TimeUnit.NANOSECONDS.sleep(deadlineNanos - System.nanoTime());
    }

    private synchronized String resultsJson(long cpuNanos) {
        long[] sorted = Arrays.copyOf(handovers, recorded);
        Arrays.sort(sorted);
        double seconds = (until - from) / 1e9;
        return String.format(
                Locale.ROOT,
                "{\"rate\":%f,\"p50_us\":%s,\"p99_us\":%s,\"cores\":%f}",
                grants / seconds,
                quantile(sorted, 0.5),
                quantile(sorted, 0.99),
                cpuNanos / 1e9 / seconds);
    }

    private static String quantile(long[] sorted, double quantile) {
        if (sorted.length == 0) {
            return "null";
        }
        int at = Math.max(0, (int) Math.ceil(quantile * sorted.length) - 1);
        return Double.toString(sorted[at] / 1e3);
    }

    /** Returns the number in a workload such as {@code tasks:8}. */
    private static int parameter(String workload) {
        return Integer.parseInt(workload.substring(workload.indexOf(':') + 1));
    }

    private static String run(String[] fields) throws Exception {
        boolean elects = fields[2].startsWith("latch");
        int leases = fields[2].contains("semaphore:") ? parameter(fields[2]) : 0;
        List<CuratorFramework> clients = new ArrayList<>();
        for (int i = Integer.parseInt(fields[3]); i > 0; i--) {
            clients.add(connect(fields[0]));
        }
        CuratorLoad load = new CuratorLoad(Math.max(1, leases), Long.parseLong(fields[4]), Long.parseLong(fields[5]));
        List<Thread> contenders = new ArrayList<>();
        boolean holds = fields[2].startsWith("held-");
        int threadsPerSession = fields[2].startsWith("tasks:") ? parameter(fields[2]) : 1;
        int threads = holds ? leases : threadsPerSession * clients.size();
        for (int i = 0; i < threads; i++) {
            CuratorFramework client = clients.get(i % clients.size());
            Thread contender;
            if (elects) {
                boolean dies = fields[2].equals("latch:dies");
                contender = new Thread(() -> load.elect(client, fields[0], fields[1], clients.size(), dies));
            } else if (fields[2].contains("overload:")) {
                long intervalNanos = TimeUnit.SECONDS.toNanos(clients.size()) / parameter(fields[2]);
                boolean isNaive = fields[2].startsWith("naive-");
                contender = new Thread(() -> load.overload(client, fields[1], intervalNanos, isNaive));
            } else {
                boolean isCold = fields[2].equals("cold-keys");
                Recipe recipe = isCold ? coldKeys(client, fields[1]) : recipe(client, fields[1], leases);
                contender = new Thread(() -> load.contend(recipe, holds ? LEASE_HOLD_MS : 0));
            }
            contender.start();
            contenders.add(contender);
        }
        OperatingSystemMXBean system = ManagementFactory.getPlatformMXBean(OperatingSystemMXBean.class);
        sleepUntil(load.from);
        long before = system.getProcessCpuTime();
        sleepUntil(load.until);
        long cpu = system.getProcessCpuTime() - before;
        for (Thread contender : contenders) {
            contender.join();
        }
        clients.forEach(CuratorFramework::close);
        return load.resultsJson(cpu);
    }

    public static void main(String[] args) throws Exception {
        // Curator logs an error for each call that the end of an overload interrupts.
        PrintStream results = System.out;
        System.setOut(new PrintStream(OutputStream.nullOutputStream()));
        BufferedReader commands = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = commands.readLine(); line != null; line = commands.readLine()) {
            String[] fields = line.split(" ");
            if (fields[2].equals("cache")) {
                results.println(runCache(fields));
                continue;
            }
            boolean isQueue = fields[2].startsWith("put:") || fields[2].startsWith("take");
            results.println(isQueue ? runQueue(fields) : run(fields));
        }
    }
}
