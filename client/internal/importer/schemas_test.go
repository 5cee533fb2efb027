package importer

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/zue-log/zue/net/api"
)

func TestValidationNeedsTopicNameStrategy(t *testing.T) {
	t.Parallel()
	const strategies = "io.confluent.kafka.serializers.subject."
	configs := []kadm.Config{
		{Key: "confluent.value.schema.validation", Value: new("true")},
		{Key: "confluent.value.subject.name.strategy", Value: new(strategies + "TopicRecordNameStrategy")},
		{Key: "confluent.key.schema.validation", Value: new("true")},
		{Key: "confluent.key.subject.name.strategy", Value: new(strategies + "TopicNameStrategy")},
	}
	kept, refused := New(Options{Registry: new(sr.Client)}).withoutBrokenValidation(configs)
	require.Equal(t, configs[1:], kept)
	require.Len(t, refused, 1)
}

// The server takes the first reference with a name, so the importer must not judge a schema by a deeper one.
func TestFirstReferenceWithANameCounts(t *testing.T) {
	t.Parallel()
	d := schemaDiff{source: map[versionKey]*sourceSchema{}}
	add := func(subject string, version int32, text string, references ...api.SchemaReference) api.SchemaReference {
		definition := api.SchemaDefinition{Type: api.Protobuf, Text: `syntax = "proto3";` + text, References: references}
		s := &sourceSchema{Schema: api.Schema{Subject: subject, Version: version, SchemaDefinition: definition}}
		d.source[s.key()] = s
		return api.SchemaReference{Name: subject + ".proto", Subject: subject, Version: version}
	}
	b := add("b", 1, `import "c.proto"; message B { C c = 1; }`, add("c", 1, `message C {}`))
	c := add("c", 2, `message C {} message N {}`)
	add("t", 1, `import "c.proto"; import "b.proto"; message T { N n = 1; B b = 2; }`, c, b)
	_, err := d.canonical(d.source[versionKey{"t", 1}])
	require.NoError(t, err)
}
