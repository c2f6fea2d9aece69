// Curator clients driven by commands on stdin. Each client has a dedicated session and thread, so
// one can block while the others continue.
//
// A command is one line, "<number> <client> <command>". Its reply is "<number> <reply>".
//
//   connect <host:port> <session timeout ms> -> connected
//   acquire <recipe> <path> <ms>             -> acquired <node> <czxid> | timeout
//   release <recipe> <path>                  -> released
//   participants <recipe> <path>             -> participants <node or id>...
//   holds <recipe> <path>                    -> holds <boolean>   (whether it is the leader)
//   revocable <recipe> <path>                -> revocable         (send before acquire)
//   revoke <node>                            -> revoke sent
//   count <path>                             -> count <number>    (SharedCount)
//   set-count <path> <number>                -> count set
//   value <path>                             -> value <text>      (SharedValue)
//   set-value <path> <text>                  -> value set
//   add <kind> <path> <number> <times>       -> added <sum>       (DistributedAtomicLong/Integer)
//   atomic <path>                            -> atomic <text>     (DistributedAtomicValue)
//   swap <path> <expected> <text>            -> swapped <boolean>
//   wait-barrier <path> <ms>                 -> barrier open | barrier set
//   session                                  -> session <id> <hex password>
//   compress <path> <text>                   -> compressed
//   decompress <path>                        -> decompressed <text>
//   create <path>                            -> created           (ephemeral; fails if it exists)
//   delete <path>                            -> deleted
//   put <queue> <path> <key> <item>...       -> put               (all items go in one node)
//   consume <queue> <path> <lock path>       -> consuming
//   take <path> <ms>                         -> took <item> | timeout   (simple queue)
//   remove <path> <id>                       -> removed <count>   (id queue)
//   read-all <path>                          -> read <count>      (all children, pipelined)
//   recovered                                -> recovered         (once per replaced session)
//   close                                    -> closed
//
// A failed command replies "failed <reason>". The program exits when stdin closes. It also prints
// these unnumbered lines:
//
//   ready                  The program has compiled and started. Always the first line.
//   revocation <client>    The client received a request to release a revocable lock.
//   woken <client>         An event woke one of the client's recipes.
//   item <client> <item>   The client's consumer received an item.
//
// <queue> is plain, priority, delay, id or simple. <key> is the priority, the Unix time in
// milliseconds, or the id. Consumers throw on items that start with "bad".
//
// <recipe> is mutex, read, write, semaphore:<leases>, semaphore-mutex, multi (comma-separated
// paths), latch, selector, member, double-barrier:<members>, node, ttl-node:<ms> or barrier. Each
// client keeps one instance per recipe and path, so reentrant locks can be reacquired. For recipes
// other than locks, acquire takes leadership, joins the group, enters or sets the barrier, or
// starts maintaining the node; release does the reverse.

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.atomic.AtomicValue;
import org.apache.curator.framework.recipes.atomic.DistributedAtomicInteger;
import org.apache.curator.framework.recipes.atomic.DistributedAtomicLong;
import org.apache.curator.framework.recipes.atomic.DistributedAtomicNumber;
import org.apache.curator.framework.recipes.atomic.DistributedAtomicValue;
import org.apache.curator.framework.recipes.atomic.PromotedToLock;
import org.apache.curator.framework.recipes.barriers.DistributedBarrier;
import org.apache.curator.framework.recipes.barriers.DistributedDoubleBarrier;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.framework.recipes.leader.LeaderSelector;
import org.apache.curator.framework.recipes.leader.LeaderSelectorListenerAdapter;
import org.apache.curator.framework.recipes.leader.Participant;
import org.apache.curator.framework.recipes.locks.InterProcessLock;
import org.apache.curator.framework.recipes.locks.InterProcessMultiLock;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessReadWriteLock;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreMutex;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.framework.recipes.locks.Lease;
import org.apache.curator.framework.recipes.locks.Revoker;
import org.apache.curator.framework.recipes.nodes.GroupMember;
import org.apache.curator.framework.recipes.nodes.PersistentNode;
import org.apache.curator.framework.recipes.nodes.PersistentTtlNode;
import org.apache.curator.framework.recipes.queue.DistributedDelayQueue;
import org.apache.curator.framework.recipes.queue.DistributedIdQueue;
import org.apache.curator.framework.recipes.queue.DistributedPriorityQueue;
import org.apache.curator.framework.recipes.queue.DistributedQueue;
import org.apache.curator.framework.recipes.queue.MultiItem;
import org.apache.curator.framework.recipes.queue.QueueBase;
import org.apache.curator.framework.recipes.queue.QueueBuilder;
import org.apache.curator.framework.recipes.queue.QueueConsumer;
import org.apache.curator.framework.recipes.queue.QueueSerializer;
import org.apache.curator.framework.recipes.queue.SimpleDistributedQueue;
import org.apache.curator.framework.recipes.shared.SharedCount;
import org.apache.curator.framework.recipes.shared.SharedValue;
import org.apache.curator.framework.state.ConnectionState;
import org.apache.curator.retry.RetryOneTime;
import org.apache.zookeeper.CreateMode;
import org.apache.zookeeper.KeeperException.NoNodeException;
import org.apache.zookeeper.ZooKeeper;
import org.apache.zookeeper.data.Stat;

public final class CuratorClients {
    private static final int CONNECTION_TIMEOUT_MS = 15_000;

    /** A common acquire/release interface over Curator's recipes. */
    private interface Recipe {
        boolean acquire(long ms) throws Exception;

        void release() throws Exception;

        default Collection<String> participants() throws Exception {
            throw new UnsupportedOperationException("this recipe does not list participants");
        }

        default boolean holds() {
            throw new UnsupportedOperationException("this recipe does not report leadership");
        }
    }

    private final String name;
    private final ExecutorService thread = Executors.newSingleThreadExecutor();
    private final ExecutorService waker = Executors.newSingleThreadExecutor();
    private final java.util.concurrent.Semaphore recoveries = new java.util.concurrent.Semaphore(0);
    /** Accessed only by the connection state listener thread. */
    private boolean isLost;
    private final Map<String, Recipe> recipes = new HashMap<>();
    private final Map<String, InterProcessReadWriteLock> readWriteLocks = new HashMap<>();
    private final Map<String, QueueBase<String>> queues = new HashMap<>();
    private CuratorFramework client;

    private CuratorClients(String name) {
        this.name = name;
    }

    private static synchronized void emit(String line) {
        System.out.println(line);
        System.out.flush();
    }

    private String execute(String[] args) throws Exception {
        switch (args[2]) {
            case "connect":
                client = CuratorFrameworkFactory.builder()
                        .connectString(args[3])
                        .sessionTimeoutMs(Integer.parseInt(args[4]))
                        .connectionTimeoutMs(CONNECTION_TIMEOUT_MS)
                        .retryPolicy(new RetryOneTime(100))
                        .runSafeService(this::wake)
                        .build();
                client.getConnectionStateListenable().addListener(this::onStateChanged);
                client.start();
                if (!client.blockUntilConnected(CONNECTION_TIMEOUT_MS, TimeUnit.MILLISECONDS)) {
                    return "failed not connected";
                }
                return "connected";
            case "acquire":
                if (!recipe(args[3], args[4]).acquire(Long.parseLong(args[5]))) {
                    return "timeout";
                }
                return "acquired " + (isSingleNode(args[3]) ? pathAndCzxid(args[4]) : newestNode(parent(args[3], args[4])));
            case "release":
                recipe(args[3], args[4]).release();
                return "released";
            case "participants":
                return "participants " + String.join(" ", recipe(args[3], args[4]).participants());
            case "holds":
                return "holds " + recipe(args[3], args[4]).holds();
            case "value":
                try (SharedValue value = sharedValue(args[3])) {
                    return "value " + new String(value.getValue(), StandardCharsets.UTF_8);
                }
            case "set-value":
                try (SharedValue value = sharedValue(args[3])) {
                    value.setValue(args[4].getBytes(StandardCharsets.UTF_8));
                    return "value set";
                }
            case "add":
                return "added " + add(args[3], args[4], Integer.parseInt(args[5]), Integer.parseInt(args[6]));
            case "atomic":
                return "atomic " + new String(atomic(args[3]).get().postValue(), StandardCharsets.UTF_8);
            case "swap":
                return "swapped " + atomic(args[3]).compareAndSet(
                        args[4].getBytes(StandardCharsets.UTF_8), args[5].getBytes(StandardCharsets.UTF_8)).succeeded();
            case "wait-barrier":
                DistributedBarrier barrier = new DistributedBarrier(client, args[3]);
                boolean open = barrier.waitOnBarrier(Long.parseLong(args[4]), TimeUnit.MILLISECONDS);
                return "barrier " + (open ? "open" : "set");
            case "session":
                ZooKeeper session = client.getZookeeperClient().getZooKeeper();
                StringBuilder password = new StringBuilder();
                for (byte part : session.getSessionPasswd()) {
                    password.append(String.format("%02x", part));
                }
                return "session " + session.getSessionId() + " " + password;
            case "revocable":
                ((Lock) recipe(args[3], args[4])).mutex().makeRevocable(lock -> emit("revocation " + name));
                return "revocable";
            case "revoke":
                Revoker.attemptRevoke(client, args[3]);
                return "revoke sent";
            case "count":
                try (SharedCount count = sharedCount(args[3])) {
                    return "count " + count.getCount();
                }
            case "set-count":
                try (SharedCount count = sharedCount(args[3])) {
                    count.setCount(Integer.parseInt(args[4]));
                }
                return "count set";
            case "compress":
                client.setData().compressed().forPath(args[3], args[4].getBytes(StandardCharsets.UTF_8));
                return "compressed";
            case "decompress":
                byte[] plain = client.getData().decompressed().forPath(args[3]);
                return "decompressed " + new String(plain, StandardCharsets.UTF_8);
            case "read-all":
                List<String> children = client.getChildren().forPath(args[3]);
                CountDownLatch replies = new CountDownLatch(children.size());
                java.util.Set<String> read = java.util.concurrent.ConcurrentHashMap.newKeySet();
                for (String child : children) {
                    client.getData().inBackground((ignored, event) -> {
                        if (event.getResultCode() == 0) {
                            read.add(child);
                        }
                        replies.countDown();
                    }).forPath(args[3] + "/" + child);
                }
                replies.await();
                return "read " + read.size();
            case "create":
                client.create().withMode(CreateMode.EPHEMERAL).forPath(args[3]);
                return "created";
            case "delete":
                client.delete().forPath(args[3]);
                return "deleted";
            case "put":
                put(args[3], args[4], args[5], Arrays.asList(args).subList(6, args.length));
                return "put";
            case "consume":
                queues.put("consumer", queue(args[3], builder(args[4], new Teller()).lockPath(args[5])));
                return "consuming";
            case "take":
                byte[] item = new SimpleDistributedQueue(client, args[3])
                        .poll(Long.parseLong(args[4]), TimeUnit.MILLISECONDS);
                return item == null ? "timeout" : "took " + new String(item, StandardCharsets.UTF_8);
            case "remove":
                return "removed " + ((DistributedIdQueue<String>) producer("id", args[3])).remove(args[4]);
            case "recovered":
                recoveries.acquire();
                return "recovered";
            case "close":
                for (QueueBase<String> queue : queues.values()) {
                    queue.close();
                }
                if (client != null) {
                    client.close();
                }
                waker.shutdown();
                thread.shutdown();
                return "closed";
            default:
                return "failed unknown command " + args[2];
        }
    }

    /** Reports when Curator has notified a recipe, which happens asynchronously after the event. */
    private void wake(Runnable notification) {
        waker.execute(() -> {
            notification.run();
            emit("woken " + name);
        });
    }

    /** Signals recovery. Recipes may see LOST only after the new session is already usable. */
    private void onStateChanged(CuratorFramework client, ConnectionState state) {
        if (state == ConnectionState.LOST) {
            isLost = true;
        } else if (state == ConnectionState.RECONNECTED && isLost) {
            isLost = false;
            recoveries.release();
        }
    }

    /** Prints each item, and throws on items that start with "bad". */
    private final class Teller implements QueueConsumer<String> {
        @Override
        public void consumeMessage(String item) {
            emit("item " + name + " " + item);
            if (item.startsWith("bad")) {
                throw new IllegalArgumentException(item);
            }
        }

        @Override
        public void stateChanged(CuratorFramework client, ConnectionState state) {}
    }

    private static final class Text implements QueueSerializer<String> {
        @Override
        public byte[] serialize(String item) {
            return item.getBytes(StandardCharsets.UTF_8);
        }

        @Override
        public String deserialize(byte[] bytes) {
            return new String(bytes, StandardCharsets.UTF_8);
        }
    }

    private QueueBuilder<String> builder(String path, QueueConsumer<String> consumer) {
        return QueueBuilder.builder(client, consumer, new Text(), path).putInBackground(false);
    }

    private static QueueBase<String> queue(String kind, QueueBuilder<String> builder) throws Exception {
        QueueBase<String> queue;
        switch (kind) {
            case "plain":
                queue = builder.buildQueue();
                break;
            case "priority":
                queue = builder.buildPriorityQueue(0);
                break;
            case "delay":
                queue = builder.buildDelayQueue();
                break;
            case "id":
                queue = builder.buildIdQueue();
                break;
            default:
                throw new IllegalArgumentException("unknown queue " + kind);
        }
        queue.start();
        return queue;
    }

    private QueueBase<String> producer(String kind, String path) throws Exception {
        String key = kind + " " + path;
        if (!queues.containsKey(key)) {
            queues.put(key, queue(kind, builder(path, null)));
        }
        return queues.get(key);
    }

    private void put(String kind, String path, String sortKey, List<String> items) throws Exception {
        if (kind.equals("simple")) {
            new SimpleDistributedQueue(client, path).offer(items.get(0).getBytes(StandardCharsets.UTF_8));
            return;
        }
        QueueBase<String> queue = producer(kind, path);
        // A MultiItem with one element serializes exactly like a single item.
        Deque<String> remaining = new ArrayDeque<>(items);
        MultiItem<String> multi = remaining::poll;
        switch (kind) {
            case "priority":
                ((DistributedPriorityQueue<String>) queue).putMulti(multi, Integer.parseInt(sortKey));
                break;
            case "delay":
                ((DistributedDelayQueue<String>) queue).putMulti(multi, Long.parseLong(sortKey));
                break;
            case "id":
                ((DistributedIdQueue<String>) queue).put(items.get(0), sortKey);
                break;
            default:
                ((DistributedQueue<String>) queue).putMulti(multi);
        }
    }

    private SharedValue sharedValue(String path) throws Exception {
        SharedValue value = new SharedValue(client, path, new byte[0]);
        value.start();
        return value;
    }

    private DistributedAtomicValue atomic(String path) {
        return new DistributedAtomicValue(client, path, new RetryOneTime(1));
    }

    /** Retries failed adds. Under contention, Curator gives up without changing the value. */
    private Number add(String kind, String path, int number, int times) throws Exception {
        RetryOneTime retries = new RetryOneTime(1);
        PromotedToLock lock = PromotedToLock.builder().lockPath(path + "-lock").retryPolicy(retries).build();
        DistributedAtomicNumber<? extends Number> counter = kind.equals("integer")
                ? new DistributedAtomicInteger(client, path, retries, lock)
                : new DistributedAtomicLong(client, path, retries, lock);
        Number sum = null;
        for (int added = 0; added < times;) {
            AtomicValue<? extends Number> result = counter instanceof DistributedAtomicInteger
                    ? ((DistributedAtomicInteger) counter).add(number)
                    : ((DistributedAtomicLong) counter).add((long) number);
            if (result.succeeded()) {
                added++;
                sum = result.postValue();
            }
        }
        return sum;
    }

    private SharedCount sharedCount(String path) throws Exception {
        SharedCount count = new SharedCount(client, path, 0);
        count.start();
        return count;
    }

    private Recipe recipe(String recipe, String path) {
        return recipes.computeIfAbsent(recipe + " " + path, key -> create(recipe, path));
    }

    private Recipe create(String recipe, String path) {
        switch (recipe) {
            case "mutex":
                return new Lock(new InterProcessMutex(client, path));
            case "read":
                return new Lock(readWriteLock(path).readLock());
            case "write":
                return new Lock(readWriteLock(path).writeLock());
            case "semaphore-mutex":
                return new Lock(new InterProcessSemaphoreMutex(client, path));
            case "multi":
                return new Lock(new InterProcessMultiLock(client, Arrays.asList(path.split(","))));
            case "latch":
                return new Latch(path);
            case "selector":
                return new Selector(path);
            case "member":
                return new Membership(path);
            case "node":
                return new KeptNode(path);
            case "barrier":
                return new SetBarrier(path);
            default:
                if (recipe.startsWith("ttl-node:")) {
                    return new KeptTtlNode(path, Long.parseLong(recipe.substring("ttl-node:".length())));
                }
                if (recipe.startsWith("double-barrier:")) {
                    return new Barrier(path, Integer.parseInt(recipe.substring("double-barrier:".length())));
                }
                if (recipe.startsWith("semaphore:")) {
                    return new Semaphore(path, Integer.parseInt(recipe.substring("semaphore:".length())));
                }
                throw new IllegalArgumentException("unknown recipe " + recipe);
        }
    }

    private InterProcessReadWriteLock readWriteLock(String path) {
        return readWriteLocks.computeIfAbsent(path, key -> new InterProcessReadWriteLock(client, path));
    }

    /** Returns the parent path of a recipe's participant nodes. */
    private static String parent(String recipe, String path) {
        return recipe.startsWith("semaphore") ? path + "/leases" : path.split(",")[0];
    }

    /** Returns whether the recipe's node is the path itself, which another client may own. */
    private static boolean isSingleNode(String recipe) {
        return recipe.equals("node") || recipe.startsWith("ttl-node:") || recipe.equals("barrier");
    }

    private String pathAndCzxid(String path) throws Exception {
        Stat stat = client.checkExists().forPath(path);
        return stat == null ? null : path + " " + stat.getCzxid();
    }

    /**
     * Returns the path and czxid of this session's newest child of {@code parent}, or null. Curator
     * does not expose lock nodes publicly.
     */
    private String newestNode(String parent) throws Exception {
        long session = client.getZookeeperClient().getZooKeeper().getSessionId();
        String newest = null;
        long czxid = -1;
        for (String child : children(parent)) {
            Stat stat = client.checkExists().forPath(parent + "/" + child);
            if (stat != null && stat.getEphemeralOwner() == session && stat.getCzxid() > czxid) {
                newest = parent + "/" + child;
                czxid = stat.getCzxid();
            }
        }
        return newest == null ? null : newest + " " + czxid;
    }

    private List<String> children(String parent) throws Exception {
        try {
            return client.getChildren().forPath(parent);
        } catch (NoNodeException e) {
            return List.of();
        }
    }

    private static List<String> ids(Collection<Participant> participants) {
        List<String> ids = new ArrayList<>();
        participants.forEach(participant -> ids.add(participant.getId()));
        return ids;
    }

    private final class Lock implements Recipe {
        private final InterProcessLock lock;

        Lock(InterProcessLock lock) {
            this.lock = lock;
        }

        InterProcessMutex mutex() {
            if (lock instanceof InterProcessMutex) {
                return (InterProcessMutex) lock;
            }
            throw new UnsupportedOperationException("requires a mutex, read lock or write lock");
        }

        @Override
        public boolean acquire(long ms) throws Exception {
            return lock.acquire(ms, TimeUnit.MILLISECONDS);
        }

        @Override
        public void release() throws Exception {
            lock.release();
        }

        @Override
        public Collection<String> participants() throws Exception {
            return mutex().getParticipantNodes();
        }
    }

    private final class Semaphore implements Recipe {
        private final String parent;
        private final InterProcessSemaphoreV2 semaphore;
        private final Deque<Lease> leases = new ArrayDeque<>();

        Semaphore(String path, int maxLeases) {
            parent = parent("semaphore", path);
            semaphore = new InterProcessSemaphoreV2(client, path, maxLeases);
        }

        @Override
        public boolean acquire(long ms) throws Exception {
            Lease lease = semaphore.acquire(ms, TimeUnit.MILLISECONDS);
            return lease != null && leases.add(lease);
        }

        @Override
        public void release() {
            semaphore.returnLease(leases.remove());
        }

        /** Curator returns node names for a semaphore, but full paths for a mutex. */
        @Override
        public Collection<String> participants() throws Exception {
            List<String> paths = new ArrayList<>();
            semaphore.getParticipantNodes().forEach(node -> paths.add(parent + "/" + node));
            return paths;
        }
    }

    private final class Membership implements Recipe {
        private final String path;
        private GroupMember member;

        Membership(String path) {
            this.path = path;
        }

        /** Curator creates the node in the background. */
        @Override
        public boolean acquire(long ms) throws Exception {
            member = new GroupMember(client, path, name);
            member.start();
            long deadline = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(ms);
            while (newestNode(path) == null) {
                if (System.nanoTime() > deadline) {
                    member.close();
                    return false;
                }
                Thread.sleep(5);
            }
            return true;
        }

        /** Curator deletes the node in the background, once its create has completed. */
        @Override
        public void release() throws Exception {
            member.close();
            while (newestNode(path) != null) {
                Thread.sleep(5);
            }
        }

        @Override
        public Collection<String> participants() {
            return member.getCurrentMembers().keySet();
        }
    }

    private final class KeptNode implements Recipe {
        private final String path;
        private PersistentNode node;

        KeptNode(String path) {
            this.path = path;
        }

        @Override
        public boolean acquire(long ms) throws Exception {
            node = new PersistentNode(client, CreateMode.EPHEMERAL, false, path, name.getBytes(StandardCharsets.UTF_8));
            node.start();
            return node.waitForInitialCreate(ms, TimeUnit.MILLISECONDS);
        }

        @Override
        public void release() throws Exception {
            node.close();
        }
    }

    private final class KeptTtlNode implements Recipe {
        private final PersistentTtlNode node;

        KeptTtlNode(String path, long ttlMs) {
            node = new PersistentTtlNode(client, path, ttlMs, name.getBytes(StandardCharsets.UTF_8));
        }

        @Override
        public boolean acquire(long ms) throws Exception {
            node.start();
            return node.waitForInitialCreate(ms, TimeUnit.MILLISECONDS);
        }

        @Override
        public void release() {
            node.close();
        }
    }

    private final class SetBarrier implements Recipe {
        private final DistributedBarrier barrier;

        SetBarrier(String path) {
            barrier = new DistributedBarrier(client, path);
        }

        @Override
        public boolean acquire(long ms) throws Exception {
            barrier.setBarrier();
            return true;
        }

        @Override
        public void release() throws Exception {
            barrier.removeBarrier();
        }
    }

    private final class Barrier implements Recipe {
        private final DistributedDoubleBarrier barrier;

        Barrier(String path, int members) {
            barrier = new DistributedDoubleBarrier(client, path, members);
        }

        @Override
        public boolean acquire(long ms) throws Exception {
            return barrier.enter(ms, TimeUnit.MILLISECONDS);
        }

        @Override
        public void release() throws Exception {
            barrier.leave();
        }
    }

    private final class Latch implements Recipe {
        private final String path;
        private LeaderLatch latch;

        Latch(String path) {
            this.path = path;
        }

        @Override
        public boolean acquire(long ms) throws Exception {
            latch = new LeaderLatch(client, path, name);
            latch.start();
            if (latch.await(ms, TimeUnit.MILLISECONDS)) {
                return true;
            }
            release();
            return false;
        }

        /** Curator deletes the node in the background. */
        @Override
        public void release() throws Exception {
            latch.close();
            while (newestNode(path) != null) {
                Thread.sleep(5);
            }
        }

        @Override
        public Collection<String> participants() throws Exception {
            return ids(new LeaderLatch(client, path).getParticipants());
        }

        @Override
        public boolean holds() {
            return latch.hasLeadership();
        }
    }

    private final class Selector implements Recipe {
        private final String path;
        private ExecutorService worker;
        private LeaderSelector selector;
        private CountDownLatch releaseLatch;

        Selector(String path) {
            this.path = path;
        }

        @Override
        public boolean acquire(long ms) throws Exception {
            CountDownLatch elected = new CountDownLatch(1);
            CountDownLatch releaseSignal = new CountDownLatch(1);
            releaseLatch = releaseSignal;
            worker = Executors.newSingleThreadExecutor();
            selector = new LeaderSelector(client, path, worker, new LeaderSelectorListenerAdapter() {
                @Override
                public void takeLeadership(CuratorFramework client) throws Exception {
                    elected.countDown();
                    releaseSignal.await();
                }
            });
            selector.setId(name);
            selector.start();
            if (elected.await(ms, TimeUnit.MILLISECONDS)) {
                return true;
            }
            selector.close();
            awaitWorker();
            return false;
        }

        @Override
        public void release() throws Exception {
            releaseLatch.countDown();
            awaitWorker();
            selector.close();
        }

        /** Waits for the selector's task, which releases the underlying mutex before it exits. */
        private void awaitWorker() throws Exception {
            worker.shutdown();
            if (!worker.awaitTermination(CONNECTION_TIMEOUT_MS, TimeUnit.MILLISECONDS)) {
                throw new IllegalStateException("timed out releasing leadership");
            }
        }

        @Override
        public boolean holds() {
            return selector.hasLeadership();
        }

        @Override
        public Collection<String> participants() throws Exception {
            LeaderSelectorListenerAdapter noOpListener = new LeaderSelectorListenerAdapter() {
                @Override
                public void takeLeadership(CuratorFramework client) {}
            };
            return ids(new LeaderSelector(client, path, noOpListener).getParticipants());
        }
    }

    public static void main(String[] argv) throws Exception {
        Map<String, CuratorClients> clients = new HashMap<>();
        emit("ready");
        BufferedReader commands = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = commands.readLine(); line != null; line = commands.readLine()) {
            String[] args = line.split(" ");
            CuratorClients client = clients.computeIfAbsent(args[1], CuratorClients::new);
            if (args[2].equals("close")) {
                clients.remove(args[1]);
            }
            client.thread.execute(() -> {
                try {
                    emit(args[0] + " " + client.execute(args));
                } catch (Throwable e) {
                    emit(args[0] + " failed " + e);
                }
            });
        }
        System.exit(0);
    }
}
