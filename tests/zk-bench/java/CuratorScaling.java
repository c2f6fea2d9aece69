// Apache Curator versions of the scenarios in `scaling/scenarios.rs`. Each participant has a
// dedicated session and thread. `scaling/worker.rs` describes the protocol on stdin and stdout.

import com.fasterxml.jackson.databind.node.TextNode;
import java.io.BufferedReader;
import java.io.Closeable;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Predicate;
import org.apache.curator.RetryPolicy;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.atomic.DistributedAtomicLong;
import org.apache.curator.framework.recipes.barriers.DistributedBarrier;
import org.apache.curator.framework.recipes.barriers.DistributedDoubleBarrier;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.framework.recipes.cache.CuratorCacheListener;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.framework.recipes.leader.LeaderSelector;
import org.apache.curator.framework.recipes.leader.LeaderSelectorListenerAdapter;
import org.apache.curator.framework.recipes.locks.InterProcessLock;
import org.apache.curator.framework.recipes.locks.InterProcessMultiLock;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessReadWriteLock;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.framework.recipes.locks.Lease;
import org.apache.curator.framework.recipes.nodes.GroupMember;
import org.apache.curator.framework.recipes.nodes.PersistentNode;
import org.apache.curator.framework.recipes.nodes.PersistentTtlNode;
import org.apache.curator.framework.recipes.queue.DistributedQueue;
import org.apache.curator.framework.recipes.queue.QueueBuilder;
import org.apache.curator.framework.recipes.queue.QueueConsumer;
import org.apache.curator.framework.recipes.queue.QueueSerializer;
import org.apache.curator.framework.recipes.queue.QueueSharder;
import org.apache.curator.framework.recipes.queue.QueueSharderPolicies;
import org.apache.curator.framework.recipes.queue.SimpleDistributedQueue;
import org.apache.curator.framework.recipes.shared.SharedCount;
import org.apache.curator.framework.recipes.watch.PersistentWatcher;
import org.apache.curator.framework.state.ConnectionState;
import org.apache.curator.retry.ExponentialBackoffRetry;
import org.apache.curator.retry.RetryOneTime;
import org.apache.curator.x.discovery.ServiceCache;
import org.apache.curator.x.discovery.ServiceDiscovery;
import org.apache.curator.x.discovery.ServiceDiscoveryBuilder;
import org.apache.curator.x.discovery.ServiceInstance;
import org.apache.zookeeper.CreateMode;

public final class CuratorScaling {
    private static final int SESSION_TIMEOUT_MS = 30_000;
    private static final int ROUNDS = 10;
    private static final int TAKEN_ITEMS = 100;
    private static final int SCARCE_LEASES = 3;
    private static final int POLL_INTERVAL_MS = 5;
    private static final String RECIPE_NODE = "recipe";
    private static final BufferedReader STDIN =
            new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    private static final ExecutorService THREADS = Executors.newCachedThreadPool();

    private interface Work<T> {
        T run(CuratorFramework client, int index) throws Exception;
    }

    private interface Action {
        void run() throws Exception;
    }

    private interface Producer {
        void put(byte[] item) throws Exception;
    }

    private final List<CuratorFramework> clients = new ArrayList<>();
    private final Set<Closeable> recipes = ConcurrentHashMap.newKeySet();
    private final Set<String> delivered = ConcurrentHashMap.newKeySet();
    private final AtomicInteger held = new AtomicInteger();
    private final AtomicInteger arrivals = new AtomicInteger();
    private final CountDownLatch stopped = new CountDownLatch(1);
    private final String root;
    private final String path;
    private final int participants;
    private final int items;
    private boolean contendersQueued;

    private CuratorScaling(String server, String root, int participants, int items) throws Exception {
        this.root = root;
        this.path = root + "/" + RECIPE_NODE;
        this.participants = participants;
        this.items = items;
        for (int i = 0; i < participants; i++) {
            CuratorFramework client = CuratorFrameworkFactory.builder()
                    .connectString(server)
                    .sessionTimeoutMs(SESSION_TIMEOUT_MS)
                    .retryPolicy(new RetryOneTime(100))
                    .ensembleTracker(false)
                    .build();
            client.start();
            clients.add(client);
        }
        for (CuratorFramework client : clients) {
            client.blockUntilConnected();
        }
    }

    private void run(String name) throws Exception {
        String kind = name.substring(0, name.lastIndexOf('-') + 1);
        switch (name.endsWith("-backlog") || name.endsWith("-idle") ? name.substring(kind.length()) : name) {
            case "mutex" -> measureEach((client, i) -> lock(new InterProcessMutex(client, path), 1, 1));
            case "read-write-lock" -> measureEach(this::readWriteLock);
            case "semaphore-free" -> semaphoreFree();
            case "semaphore-exhausted" -> measureEach(this::semaphoreExhausted);
            case "multi-lock" -> measureEach(
                    (client, i) -> lock(new InterProcessMultiLock(client, List.of(path + "/a", path + "/b")), 1, 1));
            case "latch" -> measureEach(this::latch);
            case "selector" -> measureEach(this::selector);
            case "barrier" -> barrier();
            case "double-barrier" -> measureEach(this::doubleBarrier);
            case "atomic-counter" -> atomicCounter();
            case "shared-count" -> sharedCount();
            case "cache" -> cache();
            case "group" -> group();
            case "persistent-node" -> persistentNode();
            case "ttl-node" -> ttlNode();
            case "watcher" -> watcher();
            case "sharder" -> sharder();
            case "discovery" -> discovery();
            case "queue-put" -> queuePut();
            case "backlog" -> backlog(kind);
            case "idle" -> idle(kind);
            default -> throw new IllegalArgumentException("unknown scenario " + name);
        }
    }

    private Void lock(InterProcessLock lock, int share, int capacity) throws Exception {
        lock.acquire();
        hold(share, capacity);
        lock.release();
        return null;
    }

    private Void readWriteLock(CuratorFramework client, int index) throws Exception {
        InterProcessReadWriteLock lock = new InterProcessReadWriteLock(client, path);
        return index % 10 == 0
                ? lock(lock.writeLock(), participants, participants)
                : lock(lock.readLock(), 1, participants);
    }

    private void semaphoreFree() throws Exception {
        start();
        List<Lease> leases =
                each((client, i) -> new InterProcessSemaphoreV2(client, path, participants).acquire(1, TimeUnit.HOURS));
        each((client, i) -> {
            leases.get(i).close();
            return null;
        });
        stop();
    }

    private Void semaphoreExhausted(CuratorFramework client, int index) throws Exception {
        Lease lease = new InterProcessSemaphoreV2(client, path, SCARCE_LEASES).acquire();
        hold(1, SCARCE_LEASES);
        lease.close();
        return null;
    }

    private Void latch(CuratorFramework client, int index) throws Exception {
        LeaderLatch latch = new LeaderLatch(client, path);
        latch.start();
        latch.await();
        hold(1, 1);
        latch.close();
        return null;
    }

    private Void selector(CuratorFramework client, int index) throws Exception {
        CompletableFuture<Void> led = new CompletableFuture<>();
        LeaderSelectorListenerAdapter job = new LeaderSelectorListenerAdapter() {
            @Override
            public void takeLeadership(CuratorFramework leader) throws Exception {
                hold(1, 1);
                led.complete(null);
            }
        };
        open(new LeaderSelector(client, path, job)).start();
        return led.get();
    }

    private void barrier() throws Exception {
        DistributedBarrier barrier = new DistributedBarrier(clients.get(0), path);
        AtomicBoolean removed = new AtomicBoolean();
        start();
        barrier.setBarrier();
        List<Future<Void>> waiters = spawnEach((client, i) -> {
            new DistributedBarrier(client, path).waitOnBarrier();
            check(removed.get(), "a waiter passed early");
            return null;
        });
        settle();
        removed.set(true);
        barrier.removeBarrier();
        join(waiters);
        stop();
    }

    private Void doubleBarrier(CuratorFramework client, int index) throws Exception {
        DistributedDoubleBarrier barrier = new DistributedDoubleBarrier(client, path, participants);
        rendezvous(participants, barrier::enter);
        hold(1, participants);
        rendezvous(2 * participants, barrier::leave);
        return null;
    }

    private void rendezvous(int expected, Action step) throws Exception {
        arrivals.incrementAndGet();
        step.run();
        check(arrivals.get() >= expected, "a member passed early");
    }

    private void atomicCounter() throws Exception {
        RetryPolicy backoff = new ExponentialBackoffRetry(1, 29, 1000);
        measureEach((client, i) -> {
            DistributedAtomicLong counter = new DistributedAtomicLong(client, path, backoff);
            while (!counter.increment().succeeded()) {}
            return null;
        });
        long total = new DistributedAtomicLong(clients.get(0), path, backoff).get().postValue();
        check(total == participants, "the total is wrong");
    }

    private void sharedCount() throws Exception {
        clients.get(0).create().forPath(path, new byte[Integer.BYTES]);
        start();
        List<SharedCount> counts = each((client, i) -> {
            SharedCount count = open(new SharedCount(client, path, 0));
            count.start();
            return count;
        });
        for (int round = 1; round <= ROUNDS; round++) {
            int value = round;
            counts.get(0).setCount(value);
            awaitAll(counts, count -> count.getCount() == value);
        }
        stop();
    }

    private void cache() throws Exception {
        start();
        List<CuratorCache> caches = each((client, i) -> {
            CuratorCache cache = open(CuratorCache.build(client, path));
            CountDownLatch live = new CountDownLatch(1);
            cache.listenable().addListener(CuratorCacheListener.builder().forInitialized(live::countDown).build());
            cache.start();
            live.await();
            check(cache.size() == items + 1, "nodes are missing");
            return cache;
        });
        String node = path + "/node-0";
        for (int round = 1; round <= ROUNDS; round++) {
            byte[] data = payload(round);
            clients.get(0).setData().forPath(node, data);
            awaitAll(caches, cache -> Arrays.equals(cache.get(node).orElseThrow().getData(), data));
        }
        stop();
    }

    private void group() throws Exception {
        start();
        List<GroupMember> members = each((client, i) -> {
            GroupMember member = open(new GroupMember(client, path, "member-" + i, payload(0)));
            member.start();
            return member;
        });
        for (int round = 0; round <= ROUNDS; round++) {
            int size = items + participants + round;
            if (round > 0) {
                clients.get(0).create().forPath(path + "/late-" + round, payload(0));
            } else {
                // Polling copies the member map, so avoid it during the initial load.
                settle();
            }
            awaitAll(members, member -> member.getCurrentMembers().size() == size);
        }
        stop();
    }

    private void persistentNode() throws Exception {
        start();
        List<PersistentNode> nodes = each((client, i) -> {
            PersistentNode node =
                    open(new PersistentNode(client, CreateMode.EPHEMERAL, false, path + "/" + i, payload(0)));
            node.start();
            node.waitForInitialCreate(1, TimeUnit.HOURS);
            node.setData(payload(1));
            return node;
        });
        stop();
        for (PersistentNode node : nodes) {
            byte[] stored = clients.get(0).getData().forPath(node.getActualPath());
            check(Arrays.equals(stored, payload(1)), "a node has the wrong data");
        }
    }

    private void ttlNode() throws Exception {
        measureEach((client, i) -> {
            PersistentTtlNode node =
                    open(new PersistentTtlNode(client, path + "/" + i, TimeUnit.HOURS.toMillis(1), payload(0)));
            node.start();
            node.waitForInitialCreate(1, TimeUnit.HOURS);
            node.setData(payload(1));
            return null;
        });
        for (int i = 0; i < participants; i++) {
            byte[] stored = clients.get(0).getData().forPath(path + "/" + i);
            check(Arrays.equals(stored, payload(1)), "a node has the wrong data");
        }
    }

    private void watcher() throws Exception {
        start();
        List<AtomicInteger> counts = each((client, i) -> {
            PersistentWatcher watcher = open(new PersistentWatcher(client, path, false));
            CountDownLatch registered = new CountDownLatch(1);
            AtomicInteger events = new AtomicInteger();
            watcher.getResetListenable().addListener(registered::countDown);
            watcher.getListenable().addListener(event -> events.incrementAndGet());
            watcher.start();
            registered.await();
            return events;
        });
        for (int round = 1; round <= ROUNDS; round++) {
            int expected = round;
            clients.get(0).setData().forPath(path, payload(round));
            awaitAll(counts, events -> events.get() >= expected);
        }
        stop();
    }

    private void sharder() throws Exception {
        measureEach((client, i) -> {
            QueueSharder<byte[], DistributedQueue<byte[]>> sharder = open(new QueueSharder<>(
                    client,
                    (owner, shard) -> queueBuilder(owner, null, shard).buildQueue(),
                    path,
                    path + "-leader",
                    QueueSharderPolicies.builder().build()));
            sharder.start();
            for (int round = 0; round < ROUNDS; round++) {
                sharder.getQueue().put(payload(round));
            }
            return null;
        });
        int total = 0;
        for (String shard : clients.get(0).getChildren().forPath(path)) {
            total += clients.get(0).getChildren().forPath(path + "/" + shard).size();
        }
        check(total == ROUNDS * participants, "items are missing");
    }

    private ServiceDiscovery<Void> startDiscovery(CuratorFramework client) throws Exception {
        ServiceDiscovery<Void> discovery =
                open(ServiceDiscoveryBuilder.builder(Void.class).client(client).basePath(root).build());
        discovery.start();
        return discovery;
    }

    private void discovery() throws Exception {
        // Each of these builds a Jackson mapper, which is not a cost of the cache.
        List<ServiceDiscovery<Void>> discoveries = each((client, i) -> startDiscovery(client));
        start();
        List<ServiceCache<Void>> caches = each((client, i) -> {
            ServiceCache<Void> cache = open(discoveries.get(i).serviceCacheBuilder().name(RECIPE_NODE).build());
            cache.start();
            return cache;
        });
        for (int round = 1; round <= ROUNDS; round++) {
            int size = items + round;
            discoveries.get(0).registerService(ServiceInstance.<Void>builder().name(RECIPE_NODE).build());
            awaitAll(caches, cache -> cache.getInstances().size() == size);
        }
        stop();
    }

    private void queuePut() throws Exception {
        measureEach((client, i) -> {
            Producer queue = startQueue("queue-", client, null);
            for (int round = 0; round < ROUNDS; round++) {
                queue.put(payload(round));
            }
            return null;
        });
        check(clients.get(0).getChildren().forPath(path).size() == ROUNDS * participants, "items are missing");
    }

    private void backlog(String kind) throws Exception {
        start();
        startConsumers(kind);
        await(() -> delivered.size() >= Math.min(items, TAKEN_ITEMS));
        stop();
    }

    private void idle(String kind) throws Exception {
        Producer producer = startQueue(kind, clients.get(0), null);
        startConsumers(kind);
        for (int round = 0; round <= ROUNDS; round++) {
            int count = round + 1;
            producer.put(payload(round));
            await(() -> delivered.size() >= count);
            switch (round) {
                case 0 -> start();
                case ROUNDS -> stop();
                default -> settle();
            }
        }
    }

    private void startConsumers(String kind) throws InterruptedException {
        spawnEach((client, i) -> consume(kind, client));
    }

    /** Takes up to TAKEN_ITEMS items. */
    private Void consume(String kind, CuratorFramework client) throws Exception {
        if (kind.equals("simple-queue-")) {
            SimpleDistributedQueue queue = new SimpleDistributedQueue(client, path);
            for (int i = 0; i < TAKEN_ITEMS; i++) {
                deliver(queue.take());
            }
            return null;
        }
        AtomicInteger taken = new AtomicInteger();
        startQueue(kind, client, new QueueConsumer<>() {
            @Override
            public void consumeMessage(byte[] item) throws InterruptedException {
                // A Curator consumer cannot stop without claiming one more item.
                if (taken.incrementAndGet() > TAKEN_ITEMS) {
                    stopped.await();
                } else {
                    deliver(item);
                }
            }

            @Override
            public void stateChanged(CuratorFramework client, ConnectionState state) {}
        });
        return null;
    }

    private void deliver(byte[] item) {
        check(delivered.add(new String(item, StandardCharsets.UTF_8)), "an item was delivered twice");
    }

    /** Describes a queue that, like ours, locks items while they are consumed and confirms each put. */
    private QueueBuilder<byte[]> queueBuilder(CuratorFramework client, QueueConsumer<byte[]> consumer, String queue) {
        QueueSerializer<byte[]> identity = new QueueSerializer<>() {
            @Override
            public byte[] serialize(byte[] item) {
                return item;
            }

            @Override
            public byte[] deserialize(byte[] bytes) {
                return bytes;
            }
        };
        return QueueBuilder.builder(client, consumer, identity, queue)
                .lockPath(path + "-locks" + queue.substring(path.length()))
                .putInBackground(false);
    }

    private Producer startQueue(String kind, CuratorFramework client, QueueConsumer<byte[]> consumer)
            throws Exception {
        QueueBuilder<byte[]> builder = queueBuilder(client, consumer, path);
        switch (kind) {
            case "queue-" -> {
                var queue = open(builder.buildQueue());
                queue.start();
                return queue::put;
            }
            case "priority-queue-" -> {
                var queue = open(builder.buildPriorityQueue(0));
                queue.start();
                return item -> queue.put(item, 0);
            }
            case "delay-queue-" -> {
                var queue = open(builder.buildDelayQueue());
                queue.start();
                return item -> queue.put(item, System.currentTimeMillis());
            }
            case "id-queue-" -> {
                var queue = open(builder.buildIdQueue());
                queue.start();
                return item -> queue.put(item, "id");
            }
            default -> {
                return new SimpleDistributedQueue(client, path)::offer;
            }
        }
    }

    private static byte[] payload(int number) {
        return Integer.toString(number).getBytes(StandardCharsets.UTF_8);
    }

    /** Keeps a recipe reachable until the process exits. */
    private <T extends Closeable> T open(T recipe) {
        recipes.add(recipe);
        return recipe;
    }

    /** Runs a critical section. The first holders stay until all other contenders are waiting. */
    private void hold(int share, int capacity) throws Exception {
        check(held.addAndGet(share) <= capacity, "too many concurrent holders");
        synchronized (this) {
            if (!contendersQueued) {
                settle();
                contendersQueued = true;
            }
        }
        Thread.yield();
        held.addAndGet(-share);
    }

    /** Starts {@code work} for every participant, and lets them all begin at the same time. */
    private <T> List<Future<T>> spawnEach(Work<T> work) throws InterruptedException {
        CountDownLatch ready = new CountDownLatch(participants);
        List<Future<T>> futures = new ArrayList<>();
        for (int i = 0; i < participants; i++) {
            int index = i;
            futures.add(THREADS.submit(() -> {
                ready.countDown();
                ready.await();
                try {
                    return work.run(clients.get(index), index);
                } catch (Exception e) {
                    check(false, e.toString());
                    throw e;
                }
            }));
        }
        ready.await();
        return futures;
    }

    private static <T> List<T> join(List<Future<T>> futures) throws Exception {
        List<T> results = new ArrayList<>();
        for (Future<T> future : futures) {
            results.add(future.get());
        }
        return results;
    }

    private <T> List<T> each(Work<T> work) throws Exception {
        return join(spawnEach(work));
    }

    private void measureEach(Work<Void> work) throws Exception {
        start();
        each(work);
        stop();
    }

    private static void await(Callable<Boolean> condition) throws Exception {
        while (!condition.call()) {
            Thread.sleep(POLL_INTERVAL_MS);
        }
    }

    private static <T> void awaitAll(List<T> observers, Predicate<T> condition) throws Exception {
        for (T observer : observers) {
            await(() -> condition.test(observer));
        }
    }

    private void start() throws IOException {
        notifyParent("start");
    }

    private void settle() throws IOException {
        notifyParent("settle");
    }

    private void stop() throws IOException {
        notifyParent("stop");
        stopped.countDown();
    }

    private static void notifyParent(String message) throws IOException {
        System.out.println(new TextNode(message));
        check(STDIN.readLine() != null, "the parent process exited");
    }

    /** Reports a failure and exits, because Curator swallows exceptions from its callbacks. */
    private static void check(boolean condition, String failure) {
        if (!condition) {
            System.out.println("{\"error\":" + new TextNode(failure) + "}");
            System.exit(1);
        }
    }

    public static void main(String[] args) {
        // The default of 1 MB cannot hold the names of 100,000 children.
        System.setProperty("jute.maxbuffer", Integer.toString(16 << 20));
        System.setProperty("zookeeper.sasl.client", "false");
        try {
            String[] fields = STDIN.readLine().split(" ");
            new CuratorScaling(fields[0], fields[1], Integer.parseInt(fields[3]), Integer.parseInt(fields[4]))
                    .run(fields[2]);
            System.out.println("{}");
        } catch (Exception e) {
            check(false, e.toString());
        }
        System.exit(0);
    }
}
