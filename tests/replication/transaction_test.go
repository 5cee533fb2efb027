package replication

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness"
)

// transactor is a producer of the second version of the protocol. Each transaction has one batch for each of its
// partitions.
type transactor struct {
	cluster *cluster
	conn    *kafkaConn // to the leader, or nil
	name    string
	id      int64
	epoch   int16
}

func (c *cluster) newTransactor(name string, timeout time.Duration) *transactor {
	p := &transactor{cluster: c}
	c.t.Cleanup(p.hangUp)
	require.NoError(c.t, p.start(name, timeout))
	return p
}

func (p *transactor) hangUp() {
	if p.conn != nil {
		p.conn.close()
		p.conn = nil
	}
}

// ask sends a request to the leader until code finds an outcome in the response that clients do not retry.
func (p *transactor) ask(r kmsg.Request, code func(kmsg.Response) int16) (err error) {
	p.cluster.eventually(kmsg.NameForKey(r.Key()), func() error {
		if p.conn == nil {
			p.conn = dialAnonymous(p.cluster.leader())
		} else {
			p.conn.err = p.conn.SetDeadline(time.Now().Add(clusterTimeout))
		}
		a := p.conn.ask(r)
		if err = p.conn.err; err == nil {
			if err = kerr.ErrorForCode(code(a)); !kerr.IsRetriable(err) {
				return nil
			}
		}
		p.hangUp()
		return err
	})
	return err
}

func (p *transactor) start(name string, timeout time.Duration) error {
	r := &kmsg.InitProducerIDRequest{TransactionalID: &name, TransactionTimeoutMillis: int32(timeout.Milliseconds())}
	return p.ask(r, func(response kmsg.Response) int16 {
		a := response.(*kmsg.InitProducerIDResponse)
		p.name, p.id, p.epoch = name, a.ProducerID, a.ProducerEpoch
		return a.ErrorCode
	})
}

// send appends a value to the first partitions of a topic.
func (p *transactor) send(topic string, partitions int32, value string) error {
	body := batch.Append(nil, []batch.Record{{Value: []byte(value)}}, time.Now().UnixMilli())
	require.NoError(p.cluster.t, batch.SetProducer(body, p.id, p.epoch, 0))
	batch.MarkTransactional(body)
	records := append(batch.AppendFrame(nil, 0, batch.Checksum(body), len(body)), body...)
	to := kmsg.ProduceRequestTopic{Topic: topic}
	for i := range partitions {
		to.Partitions = append(to.Partitions, kmsg.ProduceRequestTopicPartition{Partition: i, Records: records})
	}
	r := &kmsg.ProduceRequest{Version: 12, TransactionID: &p.name, Acks: -1, Topics: []kmsg.ProduceRequestTopic{to}}
	return p.ask(r, func(a kmsg.Response) (code int16) {
		for _, partition := range a.(*kmsg.ProduceResponse).Topics[0].Partitions {
			code = cmp.Or(code, partition.ErrorCode)
		}
		return code
	})
}

func (p *transactor) end(commit bool) error {
	r := &kmsg.EndTxnRequest{
		Version: 5, TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch, Commit: commit,
	}
	return p.ask(r, func(response kmsg.Response) int16 {
		a := response.(*kmsg.EndTxnResponse)
		if a.ErrorCode == 0 {
			p.id, p.epoch = a.ProducerID, a.ProducerEpoch
		}
		return a.ErrorCode
	})
}

// transact commits or aborts a value in the topic "default".
func (p *transactor) transact(value string, commit bool) {
	require.NoError(p.cluster.t, cmp.Or(p.send("default", 1, value), p.end(commit)))
}

// requireCommitted waits until each node shows exactly these values in the topic "default".
func (c *cluster) requireCommitted(want ...string) {
	c.t.Helper()
	c.waitHealthy()
	for _, n := range c.nodes {
		reader := n.client()
		c.eventually(fmt.Sprint("the committed values on node ", n.ID), func() error {
			var got []string
			for offset, end := uint64(0), uint64(1); offset < end; {
				f, err := reader.Fetch(c.t.Context(), offset, client.FetchOptions{})
				if err != nil {
					return err
				}
				for r, err := range f.Records() {
					require.NoError(c.t, err)
					require.Contains(c.t, want, string(r.Value))
					got = append(got, string(r.Value))
				}
				offset, end = f.Next(), f.End
			}
			if !slices.Equal(got, want) {
				return fmt.Errorf("it has %q", got)
			}
			return nil
		})
	}
}

func TestTransactionsOnAllNodes(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, "", "--segment-age", "2s")
	p := c.newTransactor("p", time.Hour)
	p.transact("first", true)
	p.transact("an aborted value", false)
	require.NoError(t, p.send("default", 1, "across an election"))
	c.requireCommitted("first")
	former := c.leader()
	former.Kill()
	require.NoError(t, p.end(true))
	former.Start()
	c.requireCommitted("first", "across an election")
	for _, n := range c.nodes {
		c.eventually("the removal of aborted records", func() error { return n.CheckErased("an aborted value") })
	}

	require.NoError(t, p.send("default", 1, "open during a copy"))
	former.Kill()
	former.Wipe()
	former.Start()
	c.waitHealthy()
	c.newTransactor("p", time.Hour).transact("successor", true)
	require.ErrorIs(t, p.end(true), kerr.ProducerFenced)
	c.requireCommitted("first", "across an election", "successor")
}

func TestRebuildWithTransactions(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"restore", "salvage"} {
		t.Run(command, func(t *testing.T) {
			c := newCluster(t, 1, "")
			n, open, idle := c.nodes[0], c.newTransactor("open", time.Hour), c.newTransactor("idle", time.Hour)
			require.NoError(t, c.dial().CreateTopics(t.Context(), 1, "other"))
			idle.transact("committed", true)
			idle.transact("aborted", false)
			require.NoError(t, open.send("default", 1, "first half"))
			backups := filepath.Join(t.TempDir(), "backups")
			run(t, "backup", "--nodes", n.Address(), backups)
			require.NoError(t, cmp.Or(open.send("other", 1, "second half"), open.end(true)))
			n.Stop()
			args := []string{command, n.Dir, "--yes"}
			if command == "restore" {
				require.NoError(t, os.RemoveAll(n.Dir))
				args = []string{command, backups, n.Dir}
			} else {
				n.flipLast("second half")
			}
			out, err := exec.Command(harness.Server, args...).CombinedOutput()
			require.NoError(t, err, "%s", out)
			require.Contains(t, string(out), fmt.Sprintf(`Aborted the transaction "open" of producer %d: topic default, partition 0, from offset 2.`, open.id))
			require.Equal(t, 1, strings.Count(string(out), "Aborted"))
			n.Start()
			require.ErrorIs(t, open.end(true), kerr.ProducerFenced)
			require.ErrorIs(t, idle.send("default", 1, "fenced"), kerr.InvalidProducerEpoch)
			c.newTransactor("open", time.Hour).transact("after", true)
			c.requireCommitted("committed", "after")
		})
	}
}

// The gap that an aborted transaction has left looks like the first work of the cleaner on a deleted topic.
func TestRestoreOfDeletedTopicWithAborts(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, "", "--segment-age", "2s")
	n, p := c.nodes[0], c.newTransactor("p", time.Hour)
	require.NoError(t, c.dial().CreateTopics(t.Context(), 1, "orders"))
	require.NoError(t, cmp.Or(p.send("orders", 1, "an aborted value"), p.end(false), p.send("orders", 1, "committed"), p.end(true)))
	c.eventually("the removal of aborted records", func() error { return n.CheckErased("an aborted value") })
	n.Stop()
	n.Flags = n.Flags[2:] // without --segment-age, the deleted topic stays in the files
	n.Start()
	p.transact("before the deletion", true)
	cl := c.dial()
	point, err := cl.Log().EndOffset(t.Context())
	require.NoError(t, err)
	require.NoError(t, client.PurgeTopics(t.Context(), cl, "orders"))
	n.Stop()
	old := n.Dir + ".old"
	require.NoError(t, os.Rename(n.Dir, old))
	restore := []string{"restore", old, n.Dir, "--until", fmt.Sprint(point)}
	out, err := exec.Command(harness.Server, restore...).CombinedOutput()
	require.Error(t, err, "%s", out)
	require.Contains(t, string(out), `topic "orders" may be missing records`)
	harness.Command(t, harness.Server, append(restore, "--accept-loss", "records")...)
	n.Start()
	c.waitHealthy()
	require.Equal(t, "committed", run(t, "consume", "orders", "--nodes", n.Address()).Stdout)
}

// librdkafka compares positions by their epochs first, so it would not commit an offset after a gap with a later epoch.
func TestGapHasNoLaterEpochThanTheNextBatch(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, "")
	p := c.newTransactor("p", time.Hour)
	p.transact("aborted", false)
	require.NoError(t, p.send("default", 1, "open"))
	c.nodes[0].Stop()
	c.nodes[0].Start()
	epochAt := func(offset int64) int32 {
		r, at := kmsg.NewPtrFetchRequest(), kmsg.NewFetchRequestTopicPartition()
		r.Version, r.IsolationLevel, at.FetchOffset = 11, 1, offset
		r.Topics = []kmsg.FetchRequestTopic{{Topic: "default", Partitions: []kmsg.FetchRequestTopicPartition{at}}}
		var got kmsg.FetchResponseTopicPartition
		require.NoError(t, p.ask(r, func(a kmsg.Response) int16 {
			got = a.(*kmsg.FetchResponse).Topics[0].Partitions[0]
			return got.ErrorCode
		}))
		var b kmsg.RecordBatch
		require.NoError(t, b.ReadFrom(got.RecordBatches))
		return b.PartitionLeaderEpoch
	}
	gap := epochAt(0)
	require.NoError(t, p.end(true))
	require.Equal(t, epochAt(1), gap)
}

func TestDamageBesideATransaction(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, "")
	n, p, cl := c.nodes[0], c.newTransactor("p", time.Hour), c.dial()
	require.NoError(t, cl.CreateTopics(t.Context(), 1, "other"))
	other, err := cl.Topic(t.Context(), "other")
	require.NoError(t, cmp.Or(err, p.send("default", 1, "during")))
	_, err = other.Partitions()[0].Append(t.Context(), nil, []byte("a plain record"))
	require.NoError(t, cmp.Or(err, p.end(true)))
	n.Stop()
	n.flipLast("a plain record")
	n.Start()
	p.transact("after", true)
	n.Stop()
	out, err := exec.Command(harness.Server, "salvage", n.Dir, "--yes").CombinedOutput()
	require.NoError(t, err, "%s", out)
	n.Start()
	c.requireCommitted("during", "after")
}
