package kafka

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/tests/harness"
)

// confluentPython is where install.sh puts Python's binding of librdkafka. Go's binding has no share consumer.
const confluentPython = "installed/confluent-kafka-2.16.2"

// shareClients are the kinds of a shareMember.
var shareClients = []string{"java-implicit", "java-explicit", "franz-go", "librdkafka"}

func init() {
	programs = append(programs, program{name: "confluent-kafka-python", checks: "share groups", version: func(t *testing.T) string {
		skipWithoutConfluentPython(t)
		python := exec.Command("python3", "-c",
			"import confluent_kafka; print('librdkafka', confluent_kafka.libversion()[0])")
		python.Dir = confluentPython
		return printedVersion(t, python, `librdkafka \S+`)
	}})
}

func skipWithoutConfluentPython(t *testing.T) {
	if _, err := os.Stat(confluentPython); err != nil {
		harness.Missing(t, "%v: run install.sh", err)
	}
}

// TestShareGroup runs all clients in one share group, while members and leaders die. With -long, it has ten rounds.
func TestShareGroup(t *testing.T) {
	t.Parallel()
	clientNamed("java").skipIfMissing(t)
	skipWithoutConfluentPython(t)
	g := newShareGroup(t, newCluster(t), "jobs")
	stop := g.keepProducing()
	g.joinAll()
	for round := 0; round == 0 || *long && round < 10; round++ {
		g.killLeader()()
		g.awaitWork()

		for _, m := range g.members {
			g.signal(m.Cmd, syscall.SIGKILL)
		}
		g.joinAll()

		idler, stalling := g.joinIdler(), g.members[(round+1)%len(g.members)]
		g.signal(stalling.Cmd, syscall.SIGSTOP)
		stop()
		g.awaitNoBacklog() // the locks of both must run out
		idler.Close()
		stop = g.keepProducing()
		g.signal(stalling.Cmd, syscall.SIGCONT)
		g.awaitWork()
	}
	stop()
	g.awaitNoBacklog()

	// Each record is done, so a new leader must deliver none of them to new members.
	g.stopAll()
	g.killLeader()()
	done, known := g.sent, len(g.events())
	stop = g.keepProducing()
	g.joinAll()
	stop()
	g.awaitNoBacklog()
	g.stopAll()
	for _, e := range g.events()[known:] {
		require.False(t, e.kind == "delivered" && recordNumber(t, e.partition) < done, "%v: the record was done", e)
	}
	g.checkAcceptances()
	g.checkOutcomes()
}

// TestShareGroupWithGaps gives all clients compressed batches with more records than they want, between aborted ones.
func TestShareGroupWithGaps(t *testing.T) {
	t.Parallel()
	clientNamed("java").skipIfMissing(t)
	skipWithoutConfluentPython(t)
	g := newShareGroup(t, newClusterOf(t, 1), "gaps")
	g.configureGroup(g.name, map[string]any{"share.isolation.level": "read_committed"})
	g.producer = g.newClient(kgo.DefaultProduceTopic(g.name), kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.TransactionalID(g.name),
		kgo.ProducerBatchCompression(kgo.GzipCompression()))
	stop := every(t, heartbeat, func(context.Context) {
		g.transact(kgo.TryCommit)
		g.transact(kgo.TryAbort)
	})
	g.joinAll()
	stop()
	g.awaitNoBacklog()
	g.stopAll()
	g.checkAcceptances()
	g.checkOutcomes()
}

// transact appends 25 records to each partition in a transaction. Their keys make compression worthwhile.
func (g *shareGroup) transact(end kgo.TransactionEndTry) {
	var records []*kgo.Record
	for i := range int32(25 * partitions) {
		records = append(records, &kgo.Record{
			Partition: i % partitions, Key: make([]byte, 100), Value: fmt.Append(nil, g.sent),
		})
		g.aborted[g.sent] = end == kgo.TryAbort
		g.sent++
	}
	assert.NoError(g.t, g.producer.BeginTransaction())
	assert.NoError(g.t, g.producer.ProduceSync(context.Background(), records...).FirstErr())
	assert.NoError(g.t, g.producer.EndTransaction(context.Background(), end))
}

// shareGroup is a share group (KIP-932) whose members are of type shareMember. The field partition of an event names a
// record.
type shareGroup struct {
	consumerGroup
	clients []string     // the kinds of members that joinAll starts
	members []consumer   // the live ones
	aborted map[int]bool // by the number of a record
}

func newShareGroup(t *testing.T, c *cluster, name string) *shareGroup {
	journal, err := os.OpenFile(writeFile(t, ""), os.O_WRONLY|os.O_APPEND, 0)
	require.NoError(t, err)
	t.Cleanup(func() { journal.Close() })
	g := &shareGroup{
		consumerGroup: consumerGroup{group: newGroup(t, c, name), journal: journal}, clients: shareClients, aborted: map[int]bool{},
	}
	g.createTopic(g.deadLetterTopic(), 1)
	g.configureGroup(name, map[string]any{
		"share.auto.offset.reset": "earliest", "share.heartbeat.interval.ms": heartbeat.Milliseconds(),
		"share.record.lock.duration.ms": shortSession.Milliseconds(), "share.delivery.count.limit": 3,
		"errors.deadletterqueue.topic.name": g.deadLetterTopic(), "errors.deadletterqueue.copy.record.enable": true,
	})
	return g
}

func (g *shareGroup) deadLetterTopic() string { return g.name + "-dead" }

// joinAll replaces the list of members with a new member of each kind, and waits until they work.
func (g *shareGroup) joinAll() {
	g.t.Helper()
	g.members = nil
	for _, client := range g.clients {
		d := driver{os.Args[0], "share"}
		if strings.HasPrefix(client, "java") {
			d = clientNamed("java").client.(javaClient).withClass("ShareMember")
		} else if client == "librdkafka" {
			d = driver{"python3", "driver/share_member.py", confluentPython}
		}
		name := fmt.Sprint(client, "-", len(g.outputs))
		_, err := fmt.Fprintln(g.journal, name, "polling -") // a client may fetch before its first poll
		require.NoError(g.t, err)
		cmd, _ := d.command(context.Background(), g.servers, g.journal.Name(), g.name, name)
		g.members = append(g.members, consumer{g.startMember(cmd), name})
	}
	g.awaitWork()
}

// joinIdler returns a further member that has locked records, and never acknowledges them.
func (g *shareGroup) joinIdler() *kgo.Client {
	idler := g.newClient(kgo.ShareGroup(g.name), kgo.ConsumeTopics(g.name), kgo.ShareMaxRecords(10),
		kgo.ShareMaxRecordsStrict())
	g.eventually("records for the idler", func(ctx context.Context) error {
		if fetches := idler.PollFetches(ctx); fetches.NumRecords() == 0 {
			return fmt.Errorf("a poll has no records: %v", fetches.Err())
		}
		return nil
	})
	return idler
}

func (g *shareGroup) stopAll() {
	for _, m := range g.members {
		g.stop(m.Cmd)
	}
}

// awaitWork waits until the server has confirmed an acceptance of a further record for each member, and a renewal if
// the member renews.
func (g *shareGroup) awaitWork() {
	g.t.Helper()
	known := len(g.events())
	g.eventually("the work of each member", func(context.Context) error {
		delivered, confirmed := map[event]bool{}, map[[2]string]bool{}
		for _, e := range g.events()[known:] {
			delivered[e] = true
			if delivered[event{e.member, "delivered", e.partition}] {
				confirmed[[2]string{e.member, e.kind}] = true
			}
		}
		for _, m := range g.members {
			renews := strings.HasPrefix(m.name, "java-explicit") || strings.HasPrefix(m.name, "franz-go")
			if !confirmed[[2]string{m.name, "accepted"}] || renews && !confirmed[[2]string{m.name, "renewed"}] {
				return fmt.Errorf("%s has no acceptance, or no renewal: %v", m.name, confirmed)
			}
		}
		return nil
	})
}

// awaitNoBacklog waits until the group's start offsets are at the end of the topic. On a busy machine, the backlog is
// larger and the members are slower, so it fails only if the start offsets stop advancing.
func (g *shareGroup) awaitNoBacklog() {
	g.t.Helper()
	r := kmsg.DescribeShareGroupOffsetsRequest{Groups: []kmsg.DescribeShareGroupOffsetsRequestGroup{{GroupID: g.name}}}
	for mostDone, finished := 0, false; !finished; {
		g.eventually("progress with the backlog of "+g.name, func(ctx context.Context) error {
			a, err := r.RequestWith(ctx, g.client)
			if err != nil {
				return err
			}
			done, backlog := 0, 0
			for _, t := range a.Groups[0].Topics {
				for _, p := range t.Partitions {
					done, backlog = done+int(p.StartOffset), backlog+int(p.Lag)
				}
			}
			finished = done == g.sent && backlog == 0
			if !finished && done <= mostDone {
				return fmt.Errorf("%d of %d records are done, and the backlog is %d: %v", done, g.sent, backlog,
					kerr.ErrorForCode(a.Groups[0].ErrorCode))
			}
			mostDone = done
			return nil
		})
	}
}

// recordNumber returns the value of a record such as "2@17".
func recordNumber(t *testing.T, record string) int {
	partition, offset, _ := strings.Cut(record, "@")
	p, badPartition := strconv.Atoi(partition)
	o, badOffset := strconv.Atoi(offset)
	require.NoError(t, cmp.Or(badPartition, badOffset))
	return o*partitions + p
}

// checkAcceptances checks that no member has fetched a record after the confirmation of its acceptance. Clients fetch
// ahead by one response, so a request can be as old as the poll that returned the member's previous records.
func (g *shareGroup) checkAcceptances() {
	type polls struct {
		previous, current int // positions in the journal
		delivered         bool
	}
	members, acceptedAt := map[string]*polls{}, map[string]int{}
	for i, e := range g.events() {
		p := members[e.member]
		switch at, accepted := acceptedAt[e.partition]; {
		case p == nil:
			members[e.member] = &polls{previous: i, current: i}
		case e.kind == "polling" && p.delivered:
			*p = polls{previous: p.current, current: i}
		case e.kind == "delivered":
			require.False(g.t, accepted && at < p.previous,
				"event %d, %v: event %d has confirmed the acceptance", i, e, at)
			p.delivered = true
		case e.kind == "accepted" && !accepted:
			acceptedAt[e.partition] = i
		}
	}
}

// checkOutcomes checks that a member has processed each record that has no dead letter. An aborted record must have
// neither outcome.
func (g *shareGroup) checkOutcomes() {
	processed, deadLetters := map[int]int{}, g.deadLetters()
	for _, e := range g.events() {
		if e.kind == "processed" {
			processed[recordNumber(g.t, e.partition)]++
		}
	}
	repeated, kinds := 0, map[int]int{}
	for n := range g.sent {
		require.Equal(g.t, !g.aborted[n], processed[n] > 0 || deadLetters[n], "whether record %d@%d has an outcome",
			n%partitions, n/partitions)
		repeated += max(processed[n]-1, 0)
		if deadLetters[n] {
			kinds[n/partitions%jobKinds]++
		}
	}
	require.Positive(g.t, kinds[rejectedJob])
	require.Positive(g.t, kinds[failingJob])
	g.t.Logf("%d records, %d repetitions, %d dead letters by job: %v", g.sent, repeated, len(deadLetters), kinds)
}

// deadLetters returns the numbers of the records that have a dead letter. Each must have only one, with its value.
func (g *shareGroup) deadLetters() map[int]bool {
	var end kadm.ListedOffset
	g.eventually("the end of the dead letters", func(ctx context.Context) error {
		ends, err := g.admin.ListEndOffsets(ctx, g.deadLetterTopic())
		end, _ = ends.Lookup(g.deadLetterTopic(), 0)
		return cmp.Or(err, end.Err)
	})
	reader, deadLetters := g.newClient(kgo.ConsumeTopics(g.deadLetterTopic())), map[int]bool{}
	ctx, cancel := context.WithTimeout(g.t.Context(), timeout)
	defer cancel()
	for len(deadLetters) < int(end.Offset) {
		fetches := reader.PollFetches(ctx)
		require.NoError(g.t, fetches.Err())
		for r := range fetches.RecordsAll() {
			headers := map[string]string{}
			for _, h := range r.Headers {
				headers[strings.TrimPrefix(h.Key, "__dlq.errors.")] = string(h.Value)
			}
			n := recordNumber(g.t, headers["partition"]+"@"+headers["offset"])
			require.Equal(g.t, strconv.Itoa(n), string(r.Value))
			require.False(g.t, deadLetters[n], "a second dead letter: %v", headers)
			deadLetters[n] = true
		}
	}
	return deadLetters
}
