package importer

import (
	"regexp"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/zuetest"
)

// interruption calls do when a client has sent the n-th request of a kind. The client waits for that.
type interruption struct {
	mu  sync.Mutex
	key kmsg.Key
	n   int
	do  func()
}

func (i *interruption) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if kmsg.Key(key) != i.key {
		return
	}
	if i.n--; i.n == 0 {
		i.do()
	}
}

// move is an import of the topics a and b from another Zue.
type move struct {
	t           *testing.T
	from, to    []string
	source, zue *client.Client
	killSource  func()
	warnings    []string // of finishAlone
}

// beginMove returns when both topics are copied. Each has a record.
func beginMove(t *testing.T) *move {
	source := zuetest.Start(t)
	m := &move{t: t, from: source.Addrs(), to: zuetest.Start(t).Addrs(), killSource: func() { source.Crash(1) }}
	m.source, m.zue = m.dial(m.from), m.dial(m.to)
	require.NoError(t, m.source.CreateTopics(t.Context(), 1, "a", "b"))
	require.NoError(t, m.kafka(m.from).ProduceSync(t.Context(), &kgo.Record{Topic: "a"}, &kgo.Record{Topic: "b"}).FirstErr())
	require.NoError(t, m.importer().Run(t.Context(), RunOptions{}))
	return m
}

func (m *move) dial(addresses []string) *client.Client {
	c, err := client.Dial(m.t.Context(), addresses, client.Options{})
	require.NoError(m.t, err)
	m.t.Cleanup(func() { c.Close() })
	return c
}

func (m *move) kafka(addresses []string, hooks ...kgo.Hook) *kgo.Client {
	c, err := kgo.NewClient(kgo.SeedBrokers(addresses...), kgo.WithHooks(hooks...))
	require.NoError(m.t, err)
	m.t.Cleanup(c.Close)
	return c
}

func (m *move) importer(hooks ...kgo.Hook) *Importer {
	return New(Options{
		Source: m.kafka(m.from, hooks...), Zue: m.zue, ZueKafka: m.kafka(m.to), Brokers: m.from,
		Selection: Selection{Topics: regexp.MustCompile("^[ab]$")}, Timeout: time.Minute, Warn: func(message string) { m.t.Log(message) },
	})
}

// finish runs Finish, and returns Zue's topics afterwards.
func (m *move) finish(i *interruption) (map[string]api.Topic, error) {
	_, failure := m.importer(i).Finish(m.t.Context(), FinishOptions{})
	topics, err := ZueTopics(m.t.Context(), m.zue)
	require.NoError(m.t, err)
	return topics, failure
}

func afterComparison(do func()) *interruption {
	return &interruption{key: kmsg.ListGroups, n: 2, do: do}
}

func TestFinishRefusesCopyThatItHasNotCompared(t *testing.T) {
	m := beginMove(t)
	other := m.importer()
	topics, err := m.finish(afterComparison(func() {
		assert.NoError(t, m.zue.AbortImports(t.Context(), map[string]uint32{"b": 0}))
		assert.NoError(t, other.Run(t.Context(), RunOptions{}))
	}))
	require.ErrorContains(t, err, "has changed the copy of topic b")
	require.True(t, topics["a"].Importing && topics["b"].Importing)
}

func TestRefusedFinishOpensNoTopic(t *testing.T) {
	m := beginMove(t)
	topics, err := m.finish(&interruption{key: kmsg.DescribeACLs, n: 2, do: func() {
		assert.NoError(t, m.zue.AbortImports(t.Context(), map[string]uint32{"b": 0}))
	}})
	require.ErrorContains(t, err, "has changed the copy of topic b")
	require.True(t, topics["a"].Importing)
}

// A restore keeps the numbers of partitions.
func TestFinishRefusesShorterCopy(t *testing.T) {
	im := beginMove(t).importer()
	s, err := im.takeSnapshot(t.Context())
	require.NoError(t, err)
	s.topics[1].zue.Partitions[0].LastStableOffset++
	require.ErrorContains(t, im.finishTopics(t.Context(), s), "has changed the copy of topic b")
}

func TestFinishCopiesTheLatestSettings(t *testing.T) {
	m := beginMove(t)
	topics, err := m.finish(afterComparison(func() {
		assert.NoError(t, m.source.AlterTopics(t.Context(), client.Settings{"retention.ms": "777000"}, "a"))
	}))
	require.NoError(t, err)
	require.Contains(t, topics["a"].Settings, api.Setting{Name: "retention.ms", Value: "777000", Overridden: true})
}
