package replication

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// startErasing starts a single server, or a cluster.
func startErasing(t *testing.T, nodes int, flags ...string) *cluster {
	if nodes > 1 {
		c := newCluster(t, nodes, "", flags...)
		c.waitHealthy()
		return c
	}
	c := &cluster{t: t}
	n := c.add(flags)
	n.Start()
	c.eventually("the start", func() error { _, err := n.status(); return err })
	return c
}

// find returns an error if a file of a running node has a text.
func (c *cluster) find(text string) error {
	for _, n := range c.running() {
		if err := n.CheckErased(text); err != nil {
			return err
		}
	}
	return nil
}

// waitErased waits until no running node has a text in its files.
func (c *cluster) waitErased(text string) {
	c.t.Helper()
	c.eventually("the removal of "+text, func() error { return c.find(text) })
}

// command runs zue-client for this node, and returns its output.
func (n *node) command(name string, args ...string) string {
	r := harness.RunClient(n.t, nil, harness.ClientArgs(name, n.Address(), args...)...)
	return r.Stdout + r.Stderr
}

// metric returns the value of a metric.
func (n *node) metric(name string) float64 {
	r, err := http.Get("http://" + n.Address() + "/metrics")
	require.NoError(n.t, err)
	defer r.Body.Close()
	text, err := io.ReadAll(r.Body)
	require.NoError(n.t, err)
	match := regexp.MustCompile(`(?m)^` + regexp.QuoteMeta(name) + ` (.*)$`).FindSubmatch(text)
	require.NotNil(n.t, match, name)
	value, err := strconv.ParseFloat(string(match[1]), 64)
	require.NoError(n.t, err)
	return value
}

// topicWith creates a topic, and appends records as one batch each.
func topicWith(t *testing.T, c *client.Client, name string, s client.Settings, records ...client.Record) *client.Partition {
	require.NoError(t, c.CreateTopicsWith(t.Context(), 1, s, name))
	topic, err := c.Topic(t.Context(), name)
	require.NoError(t, err)
	p := topic.Partitions()[0]
	for _, r := range records {
		_, err := appendBatch(t.Context(), p, r)
		require.NoError(t, err)
	}
	return p
}

// appendBatch appends records as one batch.
func appendBatch(ctx context.Context, p *client.Partition, records ...client.Record) (client.Receipt, error) {
	b, err := client.EncodeBatch(records, batch.CodecNone)
	if err != nil {
		return client.Receipt{}, err
	}
	return p.AppendBatch(ctx, b)
}

func keyed(key, value string) client.Record {
	return client.Record{Key: []byte(key), Value: []byte(value)}
}

// removeSecrets removes a record in each way. Each one has the text SECRET.
func removeSecrets(t *testing.T, c *client.Client) {
	ctx := t.Context()
	topicWith(t, c, "kept", nil, keyed("k", "KEPT"+strings.Repeat(".", 200_000))) // so that the dead share is tiny
	future, past := keyed("bob", "SECRET-future"), keyed("eve", "SECRET-past")
	future.Timestamp, past.Timestamp = time.Now().AddDate(1, 0, 0).UnixMilli(), 1
	topicWith(t, c, "table", client.Settings{
		"cleanup.policy": "compact", "max.compaction.lag.ms": "100", "delete.retention.ms": "100", "message.timestamp.after.max.ms": "99999999999",
	}, keyed("SECRET-key", "SECRET-value"), future, past, client.Record{Key: []byte("SECRET-key")},
		keyed("bob", "KEPT-bob"), keyed("eve", "e"))
	topicWith(t, c, "by-time", client.Settings{"retention.ms": "100", "segment.ms": "100"}, keyed("k", "SECRET-time"))
	topicWith(t, c, "by-size", client.Settings{"retention.bytes": "1", "segment.ms": "100"}, keyed("k", "SECRET-size"),
		keyed("k", "KEPT-size"))
	trimmed := topicWith(t, c, "trimmed", client.Settings{"segment.ms": "100"})
	_, err := appendBatch(ctx, trimmed, keyed("k", "SECRET-trim"), keyed("k", "KEPT-trim"))
	require.NoError(t, err)
	_, err = trimmed.Trim(ctx, 1)
	require.NoError(t, err)
	topicWith(t, c, "deleted", client.Settings{"segment.ms": "100"}, keyed("k", "SECRET-deleted"))
	require.NoError(t, c.DeleteTopics(ctx, "deleted"))
}

func TestErase(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{1, 3} {
		for _, event := range []string{"quiet", "quiet without syncs", "busy", "crash"} {
			t.Run(fmt.Sprint(nodes, " nodes, ", event), func(t *testing.T) {
				t.Parallel()
				flags := []string{"--min-deadline=1s"}
				if event == "quiet without syncs" {
					flags = append(flags, "--sync=never")
				}
				c := startErasing(t, nodes, flags...)
				all := c.dial()
				var busy sync.WaitGroup
				ctx, stop := context.WithCancel(t.Context())
				defer busy.Wait()
				defer stop()
				if event == "busy" {
					p := topicWith(t, all, "busy", nil)
					busy.Go(func() {
						for ctx.Err() == nil {
							_, _ = appendBatch(ctx, p, keyed("k", "v"))
							<-time.After(5 * time.Millisecond)
						}
					})
				}
				removeSecrets(t, all)
				if event == "crash" {
					n := c.nodes[0]
					n.Kill()
					if nodes > 1 {
						c.leader()
					}
					n.Start()
				}
				c.waitErased("SECRET")
				for _, n := range c.nodes {
					c.eventually("the kept records", func() error {
						for _, read := range [][3]string{
							{"trimmed", "1", "KEPT-trim"}, {"table", "4", "KEPT-bob"}, {"by-size", "1", "KEPT-size"},
						} {
							if out := n.command("read", read[1], "--topic", read[0]); out != read[2]+"\n" {
								return fmt.Errorf("node %d: %s: %s", n.ID, read[0], out)
							}
						}
						return nil
					})
				}
			})
		}
	}
}

// The log has only the default topic, so its entries have no tables. The server's defaults apply.
func TestEraseDefaultTopic(t *testing.T) {
	t.Parallel()
	for _, nodes := range []int{1, 3} {
		t.Run(fmt.Sprint(nodes), func(t *testing.T) {
			t.Parallel()
			c := startErasing(t, nodes, "--segment-age=1s")
			all, ctx, n := c.dial(), t.Context(), c.nodes[0]
			_, err := appendBatch(ctx, &all.Partition, keyed("k", "SECRET"+strings.Repeat(".", 50_000)))
			require.NoError(t, err)
			_, err = appendBatch(ctx, &all.Partition, keyed("k", "SECRET"), keyed("alice", "HIDDEN"),
				keyed("k", "KEPT"))
			require.NoError(t, err)
			c.eventually("the size", func() error { return within(n.metric("zue_log_live_bytes"), 50_000, 60_000) })
			_, err = all.Trim(ctx, 2)
			require.NoError(t, err)
			c.waitErased("SECRET")
			c.eventually("a smaller size", func() error { return within(n.metric("zue_log_live_bytes"), 1, 10_000) })
			require.Error(t, c.find("HIDDEN"))

			require.NoError(t, all.AlterTopics(ctx, client.Settings{"cleanup.policy": "compact", "delete.retention.ms": "1000"}, "default"))
			_, err = appendBatch(ctx, &all.Partition, client.Record{Key: []byte("alice")})
			require.NoError(t, err)
			c.waitErased("HIDDEN")
			require.Error(t, c.find("KEPT"))
		})
	}
}

func within(value, least, most float64) error {
	if value < least || value > most {
		return fmt.Errorf("%v is not from %v to %v", value, least, most)
	}
	return nil
}

func TestEraseUser(t *testing.T) {
	t.Parallel()
	c := startErasing(t, 1, "--max-compaction-lag=1s", "--segment-age=1s")
	n := c.nodes[0]
	key := "--key-file=" + filepath.Join(n.Dir, "admin.key")
	for _, name := range []string{"root", "SECRET-user"} {
		r := harness.RunClient(t, strings.NewReader("a long password\n"), "user", "add", "--nodes",
			n.Address(), name, key)
		require.Zero(t, r.Code, r.Stderr)
	}
	require.Error(t, c.find("SECRET-user"))
	require.Contains(t, n.command("user delete", "SECRET-user", key), "deleted")
	// The audit log keeps the name until it is trimmed.
	n.command("topic trim", wire.AuditTopic, "--partition=0", "--before=end", "--yes", key)
	c.waitErased("SECRET-user")
}

func TestSizesFall(t *testing.T) {
	t.Parallel()
	c := startErasing(t, 1, "--clean-interval=100ms")
	n, value := c.nodes[0], keyed("k", strings.Repeat(".", 10_000))
	p := topicWith(t, c.dial(), "orders", nil, value, value, value, value)
	require.Regexp(t, `\n0 +0 +4 +39 KiB\n`, n.command("topic describe", "orders"))
	_, err := p.Trim(t.Context(), 3)
	require.NoError(t, err)
	require.Regexp(t, `\n0 +3 +4 +9\.8 KiB\n`, n.command("topic describe", "orders"))
	c.eventually("the sizes in the status", func() error {
		out := n.command("status")
		if !regexp.MustCompile(`(?s) (9\.[89]|1\d) KiB live, (29|3\d) KiB removed.*\norders +1 +9\.8 KiB `).MatchString(out) {
			return fmt.Errorf("it is\n%s", out)
		}
		return within(n.metric(`zue_topic_size_bytes{topic="orders"}`), 10_000, 11_000)
	})
}

func TestDoctorNamesWhatHoldsCleaningBack(t *testing.T) {
	t.Parallel()
	c := startErasing(t, 3, "--min-deadline=1s")
	n, down := c.nodes[0], c.nodes[2]
	down.Stop()
	require.NoError(t, os.MkdirAll(n.Dir+"/old/before-20270115T080000Z", 0o700))
	p := topicWith(t, c.dial(), "orders", client.Settings{"segment.ms": "1000"}, keyed("k", "SECRET"))
	_, err := p.Trim(t.Context(), 1)
	require.NoError(t, err)
	c.eventually("the diagnosis", func() error {
		out := n.command("doctor")
		if !strings.Contains(out, "after their deadline: cleaning waits for node 3,") || !strings.Contains(out, "Z is a former data directory") {
			return fmt.Errorf("it is\n%s", out)
		}
		return within(n.metric("zue_erasure_overdue_seconds"), 0.001, 1e6)
	})
	down.Start()
	c.waitEqual()
	c.waitErased("SECRET")
	c.eventually("the end of the delay", func() error { return within(n.metric("zue_erasure_overdue_seconds"), 0, 0) })
}

func TestDoctorNamesWhatHoldsTombstonesBack(t *testing.T) {
	t.Parallel()
	c := startErasing(t, 1, "--max-compaction-lag=1s")
	n, all := c.nodes[0], c.dial()
	var lagging []string // one more than the exceptions of a watermark
	for i := range 65 {
		lagging = append(lagging, fmt.Sprint("lagging", i))
		topicWith(t, all, lagging[i], client.Settings{"cleanup.policy": "compact", "min.compaction.lag.ms": "3600000"},
			keyed("k", "v"))
	}
	topicWith(t, all, "table", client.Settings{"cleanup.policy": "compact", "delete.retention.ms": "100"},
		client.Record{Key: []byte("SECRET")})
	doctorSays := func(want bool) func() error {
		return func() error {
			if out := n.command("doctor"); strings.Contains(out, "if more than 64 topics have it") != want {
				return fmt.Errorf("it is\n%s", out)
			}
			return nil
		}
	}
	c.eventually("the diagnosis", doctorSays(true))
	require.Error(t, c.find("SECRET"))
	require.NoError(t, all.AlterTopics(t.Context(), client.Settings{"min.compaction.lag.ms": "0"}, lagging[0]))
	c.waitErased("SECRET")
	c.eventually("the end of the diagnosis", doctorSays(false))
}

// A few KB expand to 90 MiB of keys. The other topic loses its tombstone, and doctor names the cause of the load.
func TestDoctorNamesExpensiveTopic(t *testing.T) {
	t.Parallel()
	c := startErasing(t, 1, "--max-compaction-lag=1s")
	all, settings := c.dial(), client.Settings{"cleanup.policy": "compact", "delete.retention.ms": "100"}
	// With the race detector, checking one such batch can take longer than the client "all" waits for a response.
	patient, err := client.Dial(t.Context(), []string{c.nodes[0].Address()}, client.Options{StallTimeout: clusterTimeout})
	require.NoError(t, err)
	defer patient.Close()
	bomb := topicWith(t, patient, "bomb", nil) // it becomes compacted when one compaction can take all its batches
	for i := range 10 {                        // with equal keys, the topic would be cheap after its first compaction
		b, err := client.EncodeBatch([]client.Record{keyed(strings.Repeat(strconv.Itoa(i), 9<<20), "v")},
			batch.CodecZstd)
		require.NoError(t, err)
		_, err = bomb.AppendBatch(t.Context(), b)
		require.NoError(t, err)
	}
	topicWith(t, all, "first", settings, client.Record{Key: []byte("RELEASED")})
	c.waitErased("RELEASED")
	require.NoError(t, all.AlterTopics(t.Context(), settings, "bomb"))
	topicWith(t, all, "table", settings, client.Record{Key: []byte("SECRET")})
	c.waitErased("SECRET")
	c.eventually("the diagnosis", func() error {
		if out := c.nodes[0].command("doctor"); !strings.Contains(out, `topic "bomb" is expensive to compact`) {
			return fmt.Errorf("it is\n%s", out)
		}
		return within(c.nodes[0].metric("zue_compaction_slow_topics"), 1, 1)
	})
	require.NoError(t, all.DeleteTopics(t.Context(), "bomb"))
	c.eventually("the end of the diagnosis", func() error {
		return within(c.nodes[0].metric("zue_compaction_slow_topics"), 0, 0)
	})
}

// After --max-downtime, a quiet cluster removes tombstones without a node. The key must not come back with the node.
func TestEraseTombstoneWithoutNode(t *testing.T) {
	t.Parallel()
	c := startErasing(t, 3, "--min-deadline=1s", "--max-downtime=1s")
	settings := client.Settings{
		"cleanup.policy": "compact", "max.compaction.lag.ms": "100", "delete.retention.ms": "100",
	}
	p := topicWith(t, c.dial(), "table", settings, keyed("SECRET-key", "SECRET-value"), keyed("bob", "KEPT"))
	c.waitEqual()
	down := c.nodes[2]
	down.Stop()
	c.eventually("the tombstone", func() error {
		_, err := appendBatch(t.Context(), p, client.Record{Key: []byte("SECRET-key")})
		return err
	})
	c.waitErased("SECRET")
	down.Start()
	c.waitErased("SECRET")
	c.eventually("the kept record", func() error {
		if out := down.command("consume", "table"); !strings.Contains(out, "KEPT") || strings.Contains(out, "SECRET") {
			return fmt.Errorf("the topic has\n%s", out)
		}
		return nil
	})
}
