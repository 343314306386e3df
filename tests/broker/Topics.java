import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.common.errors.InvalidReplicationFactorException;

/** Makes topics on a broker that may be fenced by its controller. */
final class Topics {
    private static final Duration WAIT_LIMIT = Duration.ofSeconds(30);
    private static final Duration PAUSE = Duration.ofMillis(100);

    private Topics() {}

    /**
     * Clients try most requests again by themselves, but not this one: while the only broker is fenced, because the
     * machine was too busy for its heartbeats, a new topic has nowhere to go.
     */
    static void create(Admin admin, Collection<NewTopic> topics) throws ExecutionException, InterruptedException {
        long end = System.nanoTime() + WAIT_LIMIT.toNanos();
        for (var topic : topics) {
            while (!created(admin, topic, System.nanoTime() < end)) {
                Thread.sleep(PAUSE.toMillis());
            }
        }
    }

    private static boolean created(Admin admin, NewTopic topic, boolean again)
        throws ExecutionException, InterruptedException {
        try {
            admin.createTopics(List.of(topic)).all().get();
            return true;
        } catch (ExecutionException e) {
            if (again && e.getCause() instanceof InvalidReplicationFactorException) {
                return false;
            }
            throw e;
        }
    }
}
