package kafka

import (
	"context"
	"net/http"
	"strings"

	confluent "github.com/confluentinc/confluent-kafka-go/v2/kafka"
	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry"
	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry/serde"
	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry/serde/avrov2"
	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry/serde/jsonschema"
	"github.com/confluentinc/confluent-kafka-go/v2/schemaregistry/serde/protobuf"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/sr"
)

// confluentSerde is confluent-kafka-go as a [schemaClient].
type confluentSerde struct {
	user     string
	producer *confluent.Producer
}

func newConfluentSerde(c *cluster, user string) schemaClient {
	producer, err := confluent.NewProducer(&confluent.ConfigMap{
		"bootstrap.servers": strings.Join(c.servers, ","), "log_level": 0, "reconnect.backoff.max.ms": 500,
		"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256",
		"sasl.username": user, "sasl.password": root.Pass,
	})
	require.NoError(c.t, err)
	c.t.Cleanup(producer.Close)
	return confluentSerde{user, producer}
}

func (c confluentSerde) registry(call schemaCall) (schemaregistry.Client, error) {
	config := schemaregistry.NewConfigWithBasicAuthentication(strings.Join(call.URLs, ","), c.user, call.Password)
	config.HTTPClient = &http.Client{Timeout: timeout} // so that the calls share their connections
	// The client would repeat a request without its body, so the test repeats the whole call instead.
	config.MaxRetries = 0
	return schemaregistry.NewClient(config)
}

func confluentSchema(schema sr.Schema) schemaregistry.SchemaInfo {
	info := schemaregistry.SchemaInfo{Schema: schema.Schema, SchemaType: schema.Type.String()}
	for _, r := range schema.References {
		info.References = append(info.References, schemaregistry.Reference(r))
	}
	return info
}

func (c confluentSerde) register(_ context.Context, call schemaCall) (int, error) {
	registry, err := c.registry(call)
	if err != nil {
		return 0, err
	}
	return registry.Register(call.Subject, confluentSchema(call.Schema), false)
}

func (c confluentSerde) serializer(call schemaCall) (serde.Serializer, error) {
	registry, err := c.registry(call)
	if err != nil {
		return nil, err
	}
	config := *serde.NewSerializerConfig()
	config.AutoRegisterSchemas = call.Mode == autoRegister
	config.UseLatestVersion = call.Mode == useLatest
	if call.Schema.Type == sr.TypeProtobuf {
		return protobuf.NewSerializer(registry, serde.ValueSerde, &protobuf.SerializerConfig{SerializerConfig: config})
	}
	if call.Mode == lookUp { // the serializer would look for a schema that it derives from the value's type
		config.UseSchemaID, err = registry.GetID(call.Subject, confluentSchema(call.Schema), false)
		if err != nil {
			return nil, err
		}
	}
	if call.Schema.Type == sr.TypeAvro {
		return avrov2.NewSerializer(registry, serde.ValueSerde, &avrov2.SerializerConfig{SerializerConfig: config})
	}
	return jsonschema.NewSerializer(registry, serde.ValueSerde,
		&jsonschema.SerializerConfig{SerializerConfig: config, EnableValidation: true})
}

func (c confluentSerde) write(ctx context.Context, call schemaCall) error {
	serializer, err := c.serializer(call)
	if err != nil {
		return err
	}
	value, err := call.parseValue()
	if err != nil {
		return err
	}
	message := &confluent.Message{TopicPartition: confluent.TopicPartition{Topic: &call.Topic}, Key: []byte(call.Key)}
	if message.Value, err = serializer.Serialize(call.Topic, value); err != nil {
		return err
	}
	delivered := make(chan confluent.Event, 1)
	if err := c.producer.Produce(message, delivered); err != nil {
		return err
	}
	select {
	case report := <-delivered:
		return report.(*confluent.Message).TopicPartition.Error
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (c confluentSerde) deserializer(call schemaCall) (serde.Deserializer, error) {
	registry, err := c.registry(call)
	if err != nil {
		return nil, err
	}
	expected := func(_, _ string) (any, error) { return call.newValue(call.Message) }
	switch call.Schema.Type {
	case sr.TypeAvro:
		d, err := avrov2.NewDeserializer(registry, serde.ValueSerde, avrov2.NewDeserializerConfig())
		if err != nil {
			return nil, err
		}
		d.MessageFactory = expected
		return d, nil
	case sr.TypeJSON:
		config := &jsonschema.DeserializerConfig{EnableValidation: true}
		d, err := jsonschema.NewDeserializer(registry, serde.ValueSerde, config)
		if err != nil {
			return nil, err
		}
		d.MessageFactory = expected
		return d, nil
	}
	d, err := protobuf.NewDeserializer(registry, serde.ValueSerde, protobuf.NewDeserializerConfig())
	if err != nil {
		return nil, err
	}
	// The name is that of the message to which the record's index points in the registry's schema.
	d.MessageFactory = func(_, name string) (any, error) { return call.newValue(name) }
	return d, nil
}

func (c confluentSerde) read(_ context.Context, call schemaCall) (string, error) {
	deserializer, err := c.deserializer(call)
	if err != nil {
		return "", err
	}
	value, err := deserializer.Deserialize(call.Topic, call.Data)
	if err != nil {
		return "", err
	}
	return formatValue(value)
}
