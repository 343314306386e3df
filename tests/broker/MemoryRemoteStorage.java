import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.Optional;
import java.util.Random;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.server.log.remote.storage.LogSegmentData;
import org.apache.kafka.server.log.remote.storage.RemoteLogSegmentId;
import org.apache.kafka.server.log.remote.storage.RemoteLogSegmentMetadata;
import org.apache.kafka.server.log.remote.storage.RemoteLogSegmentMetadata.CustomMetadata;
import org.apache.kafka.server.log.remote.storage.RemoteResourceNotFoundException;
import org.apache.kafka.server.log.remote.storage.RemoteStorageException;
import org.apache.kafka.server.log.remote.storage.RemoteStorageManager;

/**
 * Tiered storage in the broker's heap, for topics without transactions.
 *
 * <p>The file in {@code rsm.config.fault.file} makes a percentage of the reads {@code slow} or {@code failing}, as in
 * {@code slow 50}.
 */
public final class MemoryRemoteStorage implements RemoteStorageManager {
    /** Above the default of remote.fetch.max.wait.ms. */
    private static final int SLOW_MS = 700;

    private record Segment(byte[] log, Map<IndexType, byte[]> indexes) {}

    private final Map<RemoteLogSegmentId, Segment> segments = new ConcurrentHashMap<>();
    private final Random random = new Random(1);
    private Path faultFile;

    @Override
    public void configure(Map<String, ?> settings) {
        faultFile = Path.of(settings.get("fault.file").toString());
    }

    @Override
    public Optional<CustomMetadata> copyLogSegmentData(RemoteLogSegmentMetadata metadata, LogSegmentData data)
            throws RemoteStorageException {
        try {
            Map<IndexType, byte[]> indexes = Map.of(
                    IndexType.OFFSET, Files.readAllBytes(data.offsetIndex()),
                    IndexType.TIMESTAMP, Files.readAllBytes(data.timeIndex()),
                    IndexType.PRODUCER_SNAPSHOT, Files.readAllBytes(data.producerSnapshotIndex()),
                    IndexType.LEADER_EPOCH, Utils.toArray(data.leaderEpochIndex()),
                    IndexType.TRANSACTION, new byte[0]);
            segments.put(metadata.remoteLogSegmentId(), new Segment(Files.readAllBytes(data.logSegment()), indexes));
            return Optional.empty();
        } catch (IOException error) {
            throw new RemoteStorageException(error);
        }
    }

    @Override
    public InputStream fetchLogSegment(RemoteLogSegmentMetadata metadata, int start) throws RemoteStorageException {
        return fetchLogSegment(metadata, start, metadata.segmentSizeInBytes() - 1);
    }

    @Override
    public InputStream fetchLogSegment(RemoteLogSegmentMetadata metadata, int start, int last)
            throws RemoteStorageException {
        try {
            injectFault();
        } catch (IOException | InterruptedException error) {
            throw new RemoteStorageException(error);
        }
        return new ByteArrayInputStream(find(metadata).log(), start, last - start + 1);
    }

    @Override
    public InputStream fetchIndex(RemoteLogSegmentMetadata metadata, IndexType type) throws RemoteStorageException {
        return new ByteArrayInputStream(find(metadata).indexes().get(type));
    }

    @Override
    public void deleteLogSegmentData(RemoteLogSegmentMetadata metadata) {
        segments.remove(metadata.remoteLogSegmentId());
    }

    @Override
    public void close() {
        segments.clear();
    }

    private Segment find(RemoteLogSegmentMetadata metadata) throws RemoteStorageException {
        Segment segment = segments.get(metadata.remoteLogSegmentId());
        if (segment == null) {
            throw new RemoteResourceNotFoundException("no segment " + metadata.remoteLogSegmentId());
        }
        return segment;
    }

    private void injectFault() throws IOException, InterruptedException {
        String[] fault = Files.readString(faultFile).split(" ");
        if (random.nextInt(100) >= Integer.parseInt(fault[1])) {
            return;
        }
        if (fault[0].equals("failing")) {
            throw new IOException("an injected fault");
        }
        Thread.sleep(SLOW_MS);
    }
}
