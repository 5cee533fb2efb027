import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;

import com.google.gson.JsonParser;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

class OrdersTest {
    private Process zue;
    private String address;

    @BeforeEach
    void startZue() throws Exception {
        zue = new ProcessBuilder("zue-server", "dev", "--nodes", "1", "--port", "0")
            .redirectError(ProcessBuilder.Redirect.INHERIT).start();
        String line = zue.inputReader().readLine();
        assertNotNull(line, "zue-server did not start: see its standard error");
        address = JsonParser.parseString(line).getAsJsonObject().get("address").getAsString();
    }

    @AfterEach
    void stopZue() throws Exception {
        zue.destroy();
        zue.waitFor();
    }

    @Test
    void orderArrives() throws Exception {
        Map<String, Object> producing = Map.of("bootstrap.servers", address);
        try (var producer = new KafkaProducer<>(producing, new StringSerializer(), new StringSerializer())) {
            producer.send(new ProducerRecord<>("orders", "a book")).get();
        }
        Map<String, Object> consuming = Map.of("bootstrap.servers", address, "group.id", "billing", "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(consuming, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of("orders"));
            assertEquals("a book", consumer.poll(Duration.ofMinutes(1)).iterator().next().value());
        }
    }
}
