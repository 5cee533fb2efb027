package kafka

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/avro"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
)

// franzSerde is franz-go's pkg/sr as a [schemaClient]. That package leaves the payload to other libraries.
type franzSerde struct {
	user     string
	producer *kgo.Client
}

func newFranzSerde(c *cluster, user string) schemaClient {
	producer, err := kgo.NewClient(kgo.SeedBrokers(c.servers...), kgo.MetadataMinAge(100*time.Millisecond),
		kgo.SASL(scram.Auth{User: user, Pass: root.Pass}.AsSha256Mechanism()))
	require.NoError(c.t, err)
	c.t.Cleanup(producer.Close)
	return franzSerde{user, producer}
}

func (f franzSerde) registry(call schemaCall) (*sr.Client, error) {
	return sr.NewClient(sr.URLs(call.URLs...), sr.BasicAuth(f.user, call.Password), sr.HTTPClient(http.DefaultClient))
}

// find returns the version to write with.
func (f franzSerde) find(ctx context.Context, call schemaCall) (sr.SubjectSchema, error) {
	registry, err := f.registry(call)
	switch {
	case err != nil:
		return sr.SubjectSchema{}, err
	case call.Mode == useLatest:
		return registry.SchemaByVersion(ctx, call.Subject, -1)
	case call.Mode == lookUp:
		return registry.LookupSchema(ctx, call.Subject, call.Schema)
	}
	return registry.CreateSchema(ctx, call.Subject, call.Schema)
}

func (f franzSerde) register(ctx context.Context, call schemaCall) (int, error) {
	call.Mode = autoRegister
	registered, err := f.find(ctx, call)
	return registered.ID, err
}

// texts returns the text of the schema with an id, and that of its only reference, if it has one.
func (f franzSerde) texts(ctx context.Context, call schemaCall, id int) (text, referenced string, err error) {
	registry, err := f.registry(call)
	if err != nil {
		return "", "", err
	}
	schema, err := registry.SchemaByID(ctx, id)
	if err != nil || len(schema.References) == 0 {
		return schema.Schema, "", err
	}
	version, err := registry.SchemaByVersion(ctx, schema.References[0].Subject, schema.References[0].Version)
	return schema.Schema, version.Schema.Schema, err
}

func parseAvro(text, referenced string) (*avro.Schema, error) {
	var cache avro.SchemaCache
	if referenced != "" {
		if _, err := cache.Parse(referenced); err != nil {
			return nil, err
		}
	}
	return cache.Parse(text)
}

func (f franzSerde) write(ctx context.Context, call schemaCall) error {
	version, err := f.find(ctx, call)
	if err != nil {
		return err
	}
	text, referenced, err := f.texts(ctx, call, version.ID)
	if err != nil {
		return err
	}
	value, err := call.parseValue()
	if err != nil {
		return err
	}
	var index []int
	encode := json.Marshal
	switch version.Type {
	case sr.TypeAvro:
		schema, err := parseAvro(text, referenced)
		if err != nil {
			return err
		}
		encode = func(v any) ([]byte, error) { return schema.Encode(v) }
	case sr.TypeProtobuf:
		var d protoreflect.Descriptor = value.(proto.Message).ProtoReflect().Descriptor()
		for ; d.Parent() != nil; d = d.Parent() {
			index = slices.Insert(index, 0, d.Index())
		}
		encode = func(v any) ([]byte, error) { return proto.Marshal(v.(proto.Message)) }
	}
	data, err := sr.Encode(value, new(sr.ConfluentHeader), version.ID, index, encode)
	if err != nil {
		return err
	}
	return f.producer.ProduceSync(ctx, &kgo.Record{Topic: call.Topic, Key: []byte(call.Key), Value: data}).FirstErr()
}

func (f franzSerde) read(ctx context.Context, call schemaCall) (string, error) {
	id, payload, err := new(sr.ConfluentHeader).DecodeID(call.Data)
	if err != nil {
		return "", err
	}
	text, referenced, err := f.texts(ctx, call, id)
	if err != nil {
		return "", err
	}
	switch call.Schema.Type {
	case sr.TypeJSON:
		return string(payload), nil
	case sr.TypeProtobuf:
		return decodeProtobuf(ctx, text, referenced, payload)
	}
	schema, err := parseAvro(text, referenced)
	if err != nil {
		return "", err
	}
	value, err := call.newValue(call.Message)
	if err != nil {
		return "", err
	}
	if _, err := schema.Decode(payload, value); err != nil {
		return "", err
	}
	return formatValue(value)
}

// decodeProtobuf converts a payload, which begins with the index of its message, to JSON.
func decodeProtobuf(ctx context.Context, text, referenced string, payload []byte) (string, error) {
	file, err := compileProto(ctx, text, referenced)
	if err != nil {
		return "", err
	}
	index, payload, err := new(sr.ConfluentHeader).DecodeIndex(payload, 0)
	if err != nil {
		return "", err
	}
	descriptor := file.Messages().Get(index[0])
	for _, i := range index[1:] {
		descriptor = descriptor.Messages().Get(i)
	}
	message := dynamicpb.NewMessage(descriptor)
	if err := proto.Unmarshal(payload, message); err != nil {
		return "", err
	}
	return formatValue(message)
}
