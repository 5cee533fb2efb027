package importer

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/sr"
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
