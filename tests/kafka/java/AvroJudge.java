import java.io.*;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.*;
import org.apache.avro.*;
import org.apache.avro.generic.*;
import org.apache.avro.io.*;

/**
 * Reads lines with a reader's and a writer's schema. For each, prints the reader's canonical text, the violated rules,
 * and a random record of the writer in hex and in JSON. Tabs separate the columns.
 */
public class AvroJudge {
    static final Random random = new Random(1);

    public static void main(String[] args) throws IOException {
        var in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        var out = new PrintStream(System.out, true, StandardCharsets.UTF_8);
        for (String line; (line = in.readLine()) != null; ) {
            out.println(judge(line.split("\t")));
        }
    }

    static Schema parse(String text) {
        return new Schema.Parser(NameValidator.NO_VALIDATION).setValidateDefaults(false).parse(text);
    }

    static String judge(String[] texts) throws IOException {
        Schema reader, writer;
        try {
            reader = parse(texts[0]);
            writer = parse(texts[1]);
        } catch (RuntimeException e) {
            return "invalid";
        }
        var rules = new TreeSet<String>();
        SchemaCompatibility.checkReaderWriterCompatibility(reader, writer).getResult().getIncompatibilities()
                .forEach(problem -> rules.add(problem.getType().name()));

        Object record = generate(writer, 0);
        var binary = new ByteArrayOutputStream();
        var json = new ByteArrayOutputStream();
        var factory = EncoderFactory.get();
        for (Encoder encoder : List.of(factory.binaryEncoder(binary, null), factory.jsonEncoder(writer, json))) {
            new GenericDatumWriter<>(writer).write(record, encoder);
            encoder.flush();
        }
        return String.join("\t", reader.toString(), String.join(",", rules),
                HexFormat.of().formatHex(binary.toByteArray()), json.toString(StandardCharsets.UTF_8));
    }

    static Object generate(Schema schema, int depth) {
        return switch (schema.getType()) {
            case NULL -> null;
            case BOOLEAN -> random.nextBoolean();
            case INT -> random.nextInt() >> random.nextInt(32);
            case LONG -> random.nextLong() >> random.nextInt(64);
            case FLOAT -> pick(List.of(random.nextFloat(), Float.NaN, Float.MAX_VALUE));
            case DOUBLE -> pick(List.of(random.nextGaussian(), Double.NEGATIVE_INFINITY, Double.MIN_VALUE, -0d));
            case STRING -> pick(List.of("", "NaN", "<\"\u00e9\n\ud83d\ude00>", "2026-01-01"));
            case BYTES -> ByteBuffer.wrap(bytes(random.nextInt(5)));
            case FIXED -> new GenericData.Fixed(schema, bytes(schema.getFixedSize()));
            case ENUM -> new GenericData.EnumSymbol(schema, pick(schema.getEnumSymbols()));
            case UNION -> depth > 3 && schema.isNullable() ? null : generate(pick(schema.getTypes()), depth);
            case ARRAY -> Collections.nCopies(random.nextInt(3), generate(schema.getElementType(), depth + 1));
            case MAP -> Collections.singletonMap(
                    pick(List.of("key", "map", "int")), generate(schema.getValueType(), depth + 1));
            case RECORD -> {
                var record = new GenericData.Record(schema);
                schema.getFields().forEach(field -> record.put(field.pos(), generate(field.schema(), depth + 1)));
                yield record;
            }
        };
    }

    static <T> T pick(List<T> choices) {
        return choices.get(random.nextInt(choices.size()));
    }

    static byte[] bytes(int size) {
        var bytes = new byte[size];
        random.nextBytes(bytes);
        return bytes;
    }
}
