package integration

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/tests/harness"
)

// kafka returns a Kafka client of the server.
func (s *server) kafka(o ...kgo.Opt) *kgo.Client {
	c, err := kgo.NewClient(append(o, kgo.SeedBrokers(s.Address()))...)
	require.NoError(s.t, err)
	s.t.Cleanup(c.Close)
	return c
}

// commit commits an offset of a group in the first partition of a topic.
func (s *server) commit(group, topic string, offset int64) {
	offsets := kadm.Offsets{}
	offsets.AddOffset(topic, 0, offset, -1)
	require.NoError(s.t, kadm.NewClient(s.kafka()).CommitAllOffsets(s.t.Context(), group, offsets))
}

// TestTopicDeletedByMistake runs the recipe in docs/guides/point-in-time-recovery.md. The last 10 records come after
// the last mark of the time.
func TestTopicDeletedByMistake(t *testing.T) {
	t.Parallel()
	sh, s := newShell(t), startServer(t, t.TempDir())
	s.client("topic create", "orders")
	sh.run(0, "seq 0 104 | zue-client produce orders --nodes "+s.Address())
	s.client("topic trim", "orders", "--before", "5", "--yes")
	s.commit("billing", "orders", 42)
	restore := func(until time.Time) string {
		script := fmt.Sprintf("rm -rf b r; zue-client backup b --nodes 127.0.0.1:%s; zue-server restore b r --json --until %s", s.port, until.Format(time.RFC3339Nano))
		out, _ := sh.command(script).CombinedOutput() // it has the error
		return string(out)
	}
	require.EventuallyWithT(t, func(c *assert.CollectT) { // until a clock entry follows the records
		assert.Regexp(c, `(?s)\nExact: .*"until":{"exact":true,"clock_time":`, restore(time.Now()))
	}, time.Minute, 500*time.Millisecond)
	between := time.Now()
	sh.run(0, "seq 105 114 | zue-client produce orders --nodes "+s.Address())
	s.client("topic delete", "orders", "--yes")
	require.Regexp(t, `(?s)Not exact: the log ends at .*It does not include global offsets 106 to 11\d, .*"until":{"exact":false,"clock_time":"[^"]+","undecided":\[106,11\d]}`, restore(between))

	_, recipe, _ := strings.Cut(document(t, "docs/guides/point-in-time-recovery.md"),
		"## A topic was deleted by mistake")
	recipe = strings.Split(recipe, "```")[1]
	recipe = strings.NewReplacer("9000", s.port, "9001", fmt.Sprint(harness.FreePorts(t, 1)[0])).Replace(recipe)
	steps := strings.Split(recipe, "\n$ ")[1:]
	require.Len(t, steps, 4)
	for _, step := range steps {
		command, want, _ := strings.Cut(step, "\n")
		if command, background := strings.CutSuffix(command, " &"); background {
			sh.serve(command, "listening")
		} else {
			require.Contains(t, sh.run(0, command), want)
		}
	}
	require.Equal(t, sh.run(0, "seq 5 114"), sh.run(0, "zue-client consume orders --nodes "+s.Address()))
	consumer := s.kafka(kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders"))
	fetched := consumer.PollRecords(t.Context(), 1)
	require.NoError(t, fetched.Err())
	require.Equal(t, "42", string(fetched.Records()[0].Value))

	require.Contains(t, sh.run(0, "zue-server restore rescue again --before-deletion-of orders --json"),
		`"deletion":{"topic":"orders","records":110,"recreated":false}`)
	require.Contains(t, sh.run(1, "zue-server restore rescue typo --before-deletion-of order"),
		`no deletion of topic "order", and never had such a topic`)
	require.Contains(t, sh.run(2, "zue-server restore rescue both --before-deletion-of orders --until 5"),
		"exclude each other")
}
