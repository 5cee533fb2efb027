import java.time.Duration;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Produces and consumes with Kafka's OIDC login. Arguments: servers, token URL, topic and group, seconds. */
public class SingleSignOn {
    public static void main(String[] args) throws Exception {
        System.setProperty("org.apache.kafka.sasl.oauthbearer.allowed.urls", args[1]);
        String oauth = "org.apache.kafka.common.security.oauthbearer.";
        var p = new Properties();
        p.put("bootstrap.servers", args[0]);
        p.put("security.protocol", "SASL_PLAINTEXT");
        p.put("sasl.mechanism", "OAUTHBEARER");
        p.put("sasl.login.callback.handler.class", oauth + "OAuthBearerLoginCallbackHandler");
        p.put("sasl.jaas.config", oauth + "OAuthBearerLoginModule required;");
        p.put("sasl.oauthbearer.token.endpoint.url", args[1]);
        p.put("sasl.oauthbearer.client.credentials.client.id", "java");
        p.put("sasl.oauthbearer.client.credentials.client.secret", "secret");
        p.put("sasl.login.refresh.window.factor", "0.5");
        p.put("group.id", args[2]);
        p.put("auto.offset.reset", "earliest");
        try (var producer = new KafkaProducer<>(p, new StringSerializer(), new StringSerializer());
             var consumer = new KafkaConsumer<>(p, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(args[2]));
            long end = System.currentTimeMillis() + 1000 * Long.parseLong(args[3]);
            for (int i = 0; System.currentTimeMillis() < end; i++) {
                producer.send(new ProducerRecord<>(args[2], "" + i)).get();
                String got = consumer.poll(Duration.ofMinutes(1)).iterator().next().value();
                if (!got.equals("" + i)) throw new AssertionError("got " + got + " instead of " + i);
                consumer.commitSync();
                Thread.sleep(200);
            }
            for (var metrics : List.of(producer.metrics(), consumer.metrics())) {
                double renewals = metrics.values().stream()
                    .filter(m -> m.metricName().name().equals("successful-reauthentication-total"))
                    .mapToDouble(m -> (Double) m.metricValue()).sum();
                if (renewals == 0) throw new AssertionError("no re-authentication");
                System.out.println(renewals + " re-authentications");
            }
        }
    }
}
