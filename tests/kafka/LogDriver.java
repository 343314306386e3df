package org.apache.kafka.clients.consumer.internals;

import static org.apache.kafka.clients.consumer.internals.FetchConsumer.FETCH_BYTES;
import static org.apache.kafka.server.storage.log.FetchIsolation.HIGH_WATERMARK;
import static org.apache.kafka.server.storage.log.FetchIsolation.TXN_COMMITTED;

import java.io.IOException;
import java.io.PrintStream;
import java.lang.management.ManagementFactory;
import java.lang.management.ThreadMXBean;
import java.net.InetSocketAddress;
import java.nio.ByteBuffer;
import java.nio.channels.SocketChannel;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.*;
import java.util.concurrent.Callable;
import org.apache.kafka.common.compress.Compression;
import org.apache.kafka.common.record.internal.*;
import org.apache.kafka.common.utils.Time;
import org.apache.kafka.server.common.RequestLocal;
import org.apache.kafka.server.util.KafkaScheduler;
import org.apache.kafka.storage.internals.log.*;
import org.apache.kafka.storage.internals.utils.Throttler;
import org.apache.kafka.storage.log.metrics.BrokerTopicStats;

/**
 * Kafka's side of the benchmarks' comparisons: its log and its cleaner with a broker's defaults, but without a broker.
 * The scenarios in bench-harness describe the work.
 *
 * <p>Each line on stdin is a request: see {@link #serve}. The reply is a line with the thread's CPU time and the wall
 * time in nanoseconds, and a digest of what was read. Logs are in the directory `Kafka`, and stay open until `close`.
 */
public final class LogDriver {
    private static final long NOW_MS = 1_700_000_000_000L;
    private static final short TRANSACTION_VERSION = 2;
    private static final ThreadMXBean THREADS = ManagementFactory.getThreadMXBean();

    /** Compaction writes the time into tombstones and markers, so both sides need the same one. */
    private static final Time CLOCK = new Time() {
        @Override
        public long milliseconds() { return NOW_MS; }

        @Override
        public long nanoseconds() { return System.nanoTime(); }

        @Override
        public void sleep(long ms) { Time.SYSTEM.sleep(ms); }
    };

    private final Map<String, UnifiedLog> logs = new HashMap<>();
    /** It is never started, so no background task runs. Replaced segments stay, as they do for a minute in a broker. */
    private final KafkaScheduler scheduler = new KafkaScheduler(1);
    private final BrokerTopicStats stats = new BrokerTopicStats();
    private final RequestLocal requestLocal = RequestLocal.withThreadConfinedCaching();
    private final FetchConsumer consumer = new FetchConsumer();
    private Cleaner cleaner;

    public static void main(String[] args) throws Exception {
        // Kafka logs to stdout, which must have only the replies.
        PrintStream replies = System.out;
        System.setOut(System.err);

        LogDriver driver = new LogDriver();
        Scanner requests = new Scanner(System.in);
        while (requests.hasNextLine()) {
            replies.println(driver.serve(new Scanner(requests.nextLine())));
        }
    }

    private String serve(Scanner words) throws Exception {
        consumer.digest = 0;
        String verb = words.next();
        return switch (verb) {
            case "lead", "follow", "tail" -> append(verb, Path.of(words.next()));
            case "end" -> endTransactions(words);
            case "seek" -> seek(offsets(words.next()));
            case "list" -> listAborts(offsets(words.next()));
            case "fetch" -> fetch(offsets(words.next()), words.nextInt());
            case "read" -> readCommitted();
            case "compact" -> compact(words.next(), words.nextLong());
            case "open" -> openAll(Path.of(words.next()));
            case "close" -> timed(this::closeLogs);
            default -> throw new IllegalArgumentException("unknown request: " + verb);
        };
    }

    /** Appends the batches of a file to a new log. A follower takes up to 1 MiB at a time. */
    private String append(String verb, Path batches) throws Exception {
        boolean follows = verb.equals("follow");
        boolean reads = verb.equals("tail");
        ByteBuffer input = ByteBuffer.wrap(Files.readAllBytes(batches));
        List<MemoryRecords> appends = new ArrayList<>();
        while (input.hasRemaining()) {
            int size = batchSize(input, 0);
            while (follows && size < input.remaining() && size + batchSize(input, size) <= FETCH_BYTES) {
                size += batchSize(input, size);
            }
            byte[] bytes = new byte[size];
            input.get(bytes);
            // A producer's batch has the base offset 0.
            if (!follows) Arrays.fill(bytes, 0, Long.BYTES, (byte) 0);
            appends.add(MemoryRecords.readableRecords(ByteBuffer.wrap(bytes)));
        }

        UnifiedLog log = log("appended-0", Map.of());
        log.assignEpochStartOffset(0, 0);
        return timed(() -> {
            for (MemoryRecords records : appends) {
                LogAppendInfo info = follows ? log.appendAsFollower(records, 0) : lead(log, records, 0, AppendOrigin.CLIENT);
                if (reads) {
                    log.maybeIncrementHighWatermark(log.logEndOffsetMetadata());
                    consumer.readCommitted(log.read(info.firstOffset(), FETCH_BYTES, TXN_COMMITTED, true), info.firstOffset());
                }
            }
            return consumer.digest;
        });
    }

    /** Returns the size of the batch that starts this many bytes after the buffer's position. */
    private static int batchSize(ByteBuffer input, int skipped) {
        return Records.LOG_OVERHEAD + input.getInt(input.position() + skipped + Records.SIZE_OFFSET);
    }

    /** Opens transactions, and times their markers. A broker also appends the markers of a request one by one. */
    private String endTransactions(Scanner words) throws Exception {
        UnifiedLog[] partitions = new UnifiedLog[words.nextInt()];
        int transactions = words.nextInt();
        boolean hasAborts = words.nextBoolean();
        short producerEpoch = words.nextShort();
        int leaderEpoch = words.nextInt();
        int width = Math.min(partitions.length, 10);
        for (int number = 0; number < partitions.length; number++) partitions[number] = log("ended-" + number, Map.of());

        SimpleRecord record = new SimpleRecord(NOW_MS, null, new byte[130]);
        for (int number = 0; number < transactions * width; number++) {
            MemoryRecords data = MemoryRecords.withTransactionalRecords(Compression.NONE, number / width, producerEpoch, 0, record);
            lead(partitions[number % partitions.length], data, leaderEpoch, AppendOrigin.CLIENT);
        }

        String reply = timed(() -> {
            for (long ended = 0; ended < transactions; ended++) {
                int producer = (int) (ended * 7919 % transactions);
                ControlRecordType type = hasAborts && producer % 10 == 0 ? ControlRecordType.ABORT : ControlRecordType.COMMIT;
                for (int number = producer * width; number < (producer + 1) * width; number++) {
                    EndTransactionMarker end = new EndTransactionMarker(type, 0);
                    MemoryRecords marker = MemoryRecords.withEndTransactionMarker(NOW_MS, producer, (short) (producerEpoch + 1), end);
                    lead(partitions[number % partitions.length], marker, leaderEpoch, AppendOrigin.COORDINATOR);
                }
            }
            return 0L;
        });
        for (UnifiedLog log : partitions) log.updateHighWatermark(log.logEndOffsetMetadata());
        return reply;
    }

    private String seek(long[] offsets) throws Exception {
        UnifiedLog log = input();
        return timed(() -> {
            for (long offset : offsets) consumer.readFirst(log.read(offset, 1, HIGH_WATERMARK, true), offset);
            return consumer.digest;
        });
    }

    private String listAborts(long[] offsets) throws Exception {
        UnifiedLog log = input();
        return timed(() -> {
            long digest = 0;
            for (long offset : offsets) {
                for (var abort : log.read(offset, 1, TXN_COMMITTED, true).abortedTransactions.orElseThrow()) {
                    if (abort.firstOffset() <= offset) digest += abort.producerId() + abort.firstOffset();
                }
            }
            return digest;
        });
    }

    /** Fetches at each offset. Unless the port is 0, sends the bytes there, as a broker does without TLS. */
    private String fetch(long[] offsets, int port) throws Exception {
        UnifiedLog log = input();
        try (SocketChannel socket = port == 0 ? null : SocketChannel.open(new InetSocketAddress("127.0.0.1", port))) {
            return timed(() -> {
                long digest = 0;
                for (long offset : offsets) {
                    FetchDataInfo fetched = log.read(offset, FETCH_BYTES, HIGH_WATERMARK, true);
                    FileRecords records = (FileRecords) fetched.records;
                    long position = fetched.fetchOffsetMetadata.relativePositionInSegment;
                    long end = position + records.sizeInBytes();
                    while (socket != null && position < end) {
                        position += records.channel().transferTo(position, end - position, socket);
                    }
                    digest += end;
                }
                return digest;
            });
        }
    }

    private String readCommitted() throws Exception {
        UnifiedLog log = input();
        return timed(() -> {
            long next = 0;
            while (next < log.lastStableOffset()) {
                next = consumer.readCommitted(log.read(next, FETCH_BYTES, TXN_COMMITTED, true), next);
            }
            return consumer.digest;
        });
    }

    /** Compacts a log whose active segment is empty, in one pass. */
    private String compact(String name, long firstDirtyOffset) throws Exception {
        if (cleaner == null) {
            OffsetMap map = new SkimpyOffsetMap(128 << 20, CleanerConfig.HASH_ALGORITHM);
            Throttler unlimited = new Throttler(Double.MAX_VALUE, 300, "cleaner-io", "bytes", Time.SYSTEM);
            int messageBytesMax = new LogConfig(Map.of()).maxMessageSize();
            cleaner = new Cleaner(0, map, CleanerConfig.LOG_CLEANER_IO_BUFFER_SIZE / 2, messageBytesMax,
                CleanerConfig.LOG_CLEANER_DEDUPE_BUFFER_LOAD_FACTOR, unlimited, CLOCK, partition -> {});
        }
        UnifiedLog log = log(name, Map.of("cleanup.policy", "compact", "segment.bytes", 100 << 20));
        return timed(() -> cleaner.clean(new LogToClean(log, firstDirtyOffset, log.logEndOffset(), false)).getKey());
    }

    private LogAppendInfo lead(UnifiedLog log, MemoryRecords records, int leaderEpoch, AppendOrigin origin) {
        return log.appendAsLeader(records, leaderEpoch, origin, requestLocal, VerificationGuard.SENTINEL, TRANSACTION_VERSION);
    }

    private UnifiedLog input() throws IOException {
        return log("input-0", Map.of());
    }

    /** Returns a log, which is opened or created if necessary. As in redrive's `Log`, no transaction is verified. */
    private UnifiedLog log(String name, Map<String, Object> settings) throws IOException {
        if (logs.containsKey(name)) return logs.get(name);

        Path directory = Files.createDirectories(Path.of("Kafka", name).toAbsolutePath());
        ProducerStateManagerConfig producers = new ProducerStateManagerConfig(86_400_000, false);
        boolean hadCleanShutdown = true;
        UnifiedLog log = UnifiedLog.create(directory.toFile(), new LogConfig(settings), 0, 0, scheduler, stats, CLOCK,
            900_000, producers, 600_000, new LogDirFailureChannel(1), hadCleanShutdown, Optional.empty());
        log.updateHighWatermark(log.logEndOffsetMetadata());
        logs.put(name, log);
        return log;
    }

    /** Times the load of a log directory at a broker's startup, and then shuts down. The digest is the sum of the log end offsets. */
    private String openAll(Path directory) throws Exception {
        LogConfig config = new LogConfig(Map.of());
        int threads = Runtime.getRuntime().availableProcessors();
        long never = Long.MAX_VALUE;
        LogManager manager = new LogManager(List.of(directory.toAbsolutePath().toFile()), List.of(), resource -> new Properties(), config,
            new CleanerConfig(false), threads, never, never, never, never, 900_000, new ProducerStateManagerConfig(86_400_000, false),
            600_000, scheduler, stats, new LogDirFailureChannel(1), CLOCK, false, never, LogCleaner::new);
        String reply = timed(() -> {
            manager.loadLogs(config, Map.of(), log -> false);
            return manager.allLogs().stream().mapToLong(UnifiedLog::logEndOffset).sum();
        });
        manager.shutdown();
        return reply;
    }

    private long closeLogs() {
        logs.values().forEach(UnifiedLog::close);
        logs.clear();
        return 0;
    }

    /** Reads a file of big-endian offsets. */
    private static long[] offsets(String file) throws IOException {
        byte[] bytes = Files.readAllBytes(Path.of(file));
        long[] offsets = new long[bytes.length / Long.BYTES];
        ByteBuffer.wrap(bytes).asLongBuffer().get(offsets);
        return offsets;
    }

    /** Runs the work, which returns its digest, and formats the reply. */
    private static String timed(Callable<Long> work) throws Exception {
        long started = System.nanoTime();
        long cpuBefore = THREADS.getCurrentThreadCpuTime();
        long digest = work.call();
        long cpuNanos = THREADS.getCurrentThreadCpuTime() - cpuBefore;
        long wallNanos = System.nanoTime() - started;
        return cpuNanos + " " + wallNanos + " " + digest;
    }
}
