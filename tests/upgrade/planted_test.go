//go:build upgrade

package upgrade

import (
	"maps"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
)

// plantedLoss is a change of a node's contents that a checker must notice.
type plantedLoss struct {
	checker     string
	description string
	plant       func(*contents)
}

// checkCheckers shows that each checker can fail, by planting losses in copies of a node's real contents. The workload
// must be paused, and all checkers must have passed.
func (w *workload) checkCheckers() {
	intact := w.readContents(w.cluster, w.nodes[0])
	losses := w.plantedLosses()
	for _, checker := range w.checkers {
		planted := 0
		for _, loss := range losses {
			if loss.checker != checker.name {
				continue
			}
			damaged := intact.clone()
			loss.plant(damaged)
			require.Error(w.t, checker.check(damaged), "the checker %q misses %s", checker.name, loss.description)
			planted++
		}
		require.NotZero(w.t, planted, "no loss is planted for the checker %q", checker.name)
	}
}

func (c *contents) clone() *contents {
	topics := map[string][]record{}
	for name, records := range c.topics {
		topics[name] = slices.Clone(records)
	}
	return &contents{topics, c.ends, maps.Clone(c.finishedOffsets), maps.Clone(c.tenants)}
}

func (w *workload) plantedLosses() []plantedLoss {
	losses := []plantedLoss{
		{"records of transactions", "an aborted record", w.reviveUndone("transactions")},
		{"records of conditional", "a refused record", w.reviveUndone("conditional")},
		{"records of " + retentionTopic, "too much retention", keepLast(retentionTopic, 2)},
		{"keys of " + compactedTopic, "lost keys", keepLast(compactedTopic, 2)},
		{"keys of " + compactedTopic, "a key that is back", func(c *contents) {
			c.topics[compactedTopic] = append(c.topics[compactedTopic], record{key: "deleted", value: "back"})
		}},
		{"output of classic-pipeline", "a lost record", dropLast("classic-pipeline")},
		{"output of consumer-pipeline", "a duplicate", repeatLast("consumer-pipeline")},
		{"jobs of " + httpQueue.group, "a lost result", dropLast(httpQueue.resultsTopic())},
		{"jobs of " + httpQueue.group, "a repeated result", repeatLast(httpQueue.resultsTopic())},
		{"jobs of " + kafkaQueue.group, "lost dead letters", keepLast(kafkaQueue.deadTopic(), 0)},
		{"jobs of " + kafkaQueue.group, "a repeated dead letter", repeatLast(kafkaQueue.deadTopic())},
		{"scheduled records", "records that never fire", keepLast(remindersTopic, 0)},
		{"order by key", "results in another order", func(c *contents) { slices.Reverse(c.topics[orderedResults]) }},
		{"tenants", "a user that is back", func(c *contents) { c.tenants["user of tenant-deleted"] = "back" }},
		{"audit log", "lost records", keepLast(wire.AuditTopic, 2)},
	}
	for topic := range w.ledgers {
		checker := "records of " + topic
		losses = append(losses,
			plantedLoss{checker, "a lost record", dropLast(topic)},
			plantedLoss{checker, "a duplicate", repeatLast(topic)},
			plantedLoss{checker, "a wrong offset", moveLast(topic)})
	}
	for group := range w.groups {
		losses = append(losses,
			plantedLoss{"offsets of " + group, "a lost commit", func(c *contents) { c.finishedOffsets[group]-- }})
	}
	for _, fact := range []string{"user", "ACL", "token", "quota", "schema"} {
		losses = append(losses, plantedLoss{"tenants", "the loss of each " + fact, func(c *contents) {
			maps.DeleteFunc(c.tenants, func(name, _ string) bool { return strings.HasPrefix(name, fact) })
		}})
	}
	return losses
}

func dropLast(topic string) func(*contents) {
	return func(c *contents) { c.topics[topic] = c.topics[topic][:len(c.topics[topic])-1] }
}

func keepLast(topic string, n int) func(*contents) {
	return func(c *contents) { c.topics[topic] = c.topics[topic][len(c.topics[topic])-n:] }
}

func moveLast(topic string) func(*contents) {
	return func(c *contents) { c.topics[topic][len(c.topics[topic])-1].Offset++ }
}

func repeatLast(topic string) func(*contents) {
	return func(c *contents) {
		last := c.topics[topic][len(c.topics[topic])-1]
		last.Offset++
		c.topics[topic] = append(c.topics[topic], last)
	}
}

// reviveUndone adds all records of a write that was refused or aborted.
func (w *workload) reviveUndone(topic string) func(*contents) {
	return func(c *contents) {
		l := w.ledgers[topic]
		undone := l.writes[slices.IndexFunc(l.writes, func(w *write) bool { return w.undone })]
		for i := range undone.records {
			c.topics[topic] = append(c.topics[topic], record{value: l.value(undone, i)})
		}
	}
}
