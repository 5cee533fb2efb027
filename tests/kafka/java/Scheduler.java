import java.time.Instant;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.StringSerializer;

/** Schedules, replaces and cancels records for the topic "reminders": see jobs_test.go. The argument is the list of servers. */
public class Scheduler {
    static final String SCHEDULE = "reminders.zue-schedule";

    public static void main(String[] args) throws Exception {
        Map<String, Object> settings = new HashMap<>(Map.of("bootstrap.servers", args[0]));
        try (var admin = Admin.create(settings)) {
            admin.createTopics(List.of(new NewTopic("reminders", 1, (short) 1))).all().get();
            admin.createTopics(List.of(new NewTopic(SCHEDULE, 1, (short) 1).configs(Map.of("schedule.enable", "true")))).all().get();
        }
        Instant tomorrow = Instant.now().plusSeconds(86_400);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (String id : List.of("a", "b", "c", "d", "e")) {
                producer.send(at(tomorrow, id, "tomorrow")).get();
            }
            producer.send(at(Instant.now(), "a", "replaced")).get();
            producer.send(new ProducerRecord<>(SCHEDULE, "b", null)).get();
        }
        settings.put("transactional.id", "scheduler");
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.initTransactions();
            producer.beginTransaction();
            producer.send(at(Instant.now(), "f", "aborted")).get();
            producer.send(new ProducerRecord<>(SCHEDULE, "e", null)).get();
            producer.abortTransaction();

            producer.beginTransaction();
            producer.send(at(Instant.now(), "c", "replaced in a transaction"));
            producer.send(new ProducerRecord<>(SCHEDULE, "d", null));
            producer.send(at(Instant.now().plusSeconds(1), "g", "scheduled in a transaction"));
            producer.commitTransaction();
        }
    }

    static ProducerRecord<String, String> at(Instant time, String id, String value) {
        var record = new ProducerRecord<>(SCHEDULE, id, value);
        record.headers().add("zue-schedule-at", time.toString().getBytes());
        return record;
    }
}
