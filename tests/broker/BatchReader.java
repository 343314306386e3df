import java.nio.ByteBuffer;
import java.nio.channels.FileChannel;
import java.nio.file.Path;
import java.util.zip.CRC32;
import org.apache.kafka.common.record.internal.MemoryRecords;
import org.apache.kafka.common.record.internal.RecordBatch;
import org.apache.kafka.common.utils.internals.BufferSupplier;

/**
 * Reads each batch of a file as the consumer does, and prints a line for it: the CRC-32 of its keys and values, or
 * {@code refused} and the cause.
 *
 * Called as {@code BatchReader FILE}.
 */
public final class BatchReader {
    public static void main(String[] arguments) throws Exception {
        try (FileChannel file = FileChannel.open(Path.of(arguments[0])); BufferSupplier buffers = BufferSupplier.create()) {
            ByteBuffer mapped = file.map(FileChannel.MapMode.READ_ONLY, 0, file.size());
            for (RecordBatch stored : MemoryRecords.readableRecords(mapped).batches()) {
                // A consumer has its batches on the heap.
                ByteBuffer copy = ByteBuffer.allocate(stored.sizeInBytes());
                stored.writeTo(copy);
                System.out.println(read(MemoryRecords.readableRecords(copy.flip()).firstBatch(), buffers));
            }
        }
    }

    private static String read(RecordBatch batch, BufferSupplier buffers) {
        CRC32 crc = new CRC32();
        try (var records = batch.streamingIterator(buffers)) {
            records.forEachRemaining(record -> {
                if (record.hasKey()) crc.update(record.key());
                if (record.hasValue()) crc.update(record.value());
            });
            return Long.toString(crc.getValue());
        } catch (Throwable error) {
            // This includes a StackOverflowError and an OutOfMemoryError.
            Throwable cause = error;
            while (cause.getCause() != null) cause = cause.getCause();
            return "refused " + cause.toString().replace('\n', ' ');
        }
    }
}
