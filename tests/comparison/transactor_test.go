package comparison

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/tests/harness"
)

// withTransactions is like plain, but Kafka notices timeouts soon. It also keeps Kafka's topic for transactions out of
// plain.
var withTransactions = &setup{
	zue: func(t *testing.T) string {
		return startZue(t, server.MemberOptions{Server: server.Options{MaxTransactionTimeout: 15 * time.Minute}}) // Kafka's default
	},
	kafka: []string{
		"transaction.state.log.num.partitions=1", "transaction.abort.timed.out.transaction.cleanup.interval.ms=50",
	},
}

// transactor is a transactional producer.
type transactor struct {
	script *script
	name   string // the transactional id
	id     int64
	epoch  int16
}

func findTransaction(name string) *kmsg.FindCoordinatorRequest {
	return &kmsg.FindCoordinatorRequest{CoordinatorType: 1, CoordinatorKey: name, CoordinatorKeys: []string{name}}
}

func describeTransactions(names ...string) *kmsg.DescribeTransactionsRequest {
	return &kmsg.DescribeTransactionsRequest{TransactionalIDs: names}
}

// initRequest returns the request of a producer that has no id yet.
func initRequest(name string, timeout int32) *kmsg.InitProducerIDRequest {
	return &kmsg.InitProducerIDRequest{
		TransactionalID: &name, TransactionTimeoutMillis: timeout, ProducerID: -1, ProducerEpoch: -1,
	}
}

// transactor returns a new producer with the epoch 0.
func (s *script) transactor(name string) *transactor {
	if s.labels.counts["ProducerID"] == 0 {
		s.issueProducerID()                   // uses up the id 0, which responses leave out as a default value
		s.send(findTransaction(s.name(name))) // Kafka creates its topic for transactions
	}
	p := &transactor{script: s, name: s.name(name)}
	return p.restart(longTimeout)
}

// errorCodes returns the names of all errors in a response.
func (s *script) errorCodes(response kmsg.Response) (codes []string) {
	for _, fields := range s.labels.describe(response) {
		if code := fields["ErrorCode"]; code != "" {
			codes = append(codes, code)
		}
	}
	return codes
}

// verificationMu serializes transactional writes during a recording. Kafka verifies concurrent writes in one batch, and
// the version of the first write decides between INVALID_TXN_STATE and TRANSACTION_ABORTABLE for all of them.
var verificationMu sync.Mutex

// retry sends a request until the coordinator is ready for it.
func (s *script) retry(r kmsg.Request) (a kmsg.Response) {
	s.t.Helper()
	if key := kmsg.Key(r.Key()); *record && (key == kmsg.Produce || key == kmsg.TxnOffsetCommit) {
		verificationMu.Lock()
		defer verificationMu.Unlock()
	}
	harness.Eventually(s.t, "the coordinator", func() error {
		a = s.send(r)
		for _, code := range s.errorCodes(a) {
			if code == kerr.ConcurrentTransactions.Message || strings.Contains(code, "COORDINATOR") {
				return errors.New(code)
			}
		}
		return nil
	})
	return a
}

// must sends requests that must succeed.
func (s *script) must(requests ...kmsg.Request) {
	s.t.Helper()
	for _, r := range requests {
		require.Empty(s.t, s.errorCodes(s.retry(r)), "%s after %d cases", kmsg.NameForKey(r.Key()), len(s.cases))
	}
}

// restart fences the producer, and continues as its successor. The timeout is in milliseconds.
func (p *transactor) restart(timeout int32) *transactor {
	a := p.script.retry(initRequest(p.name, timeout)).(*kmsg.InitProducerIDResponse)
	require.NoError(p.script.t, kerr.ErrorForCode(a.ErrorCode))
	p.id, p.epoch = a.ProducerID, a.ProducerEpoch
	return p
}

// shifted returns a copy of the producer with another epoch.
func (p *transactor) shifted(epochs int16) *transactor {
	return &transactor{p.script, p.name, p.id, p.epoch + epochs}
}

// renamed returns a copy of the producer with another transactional id.
func (p *transactor) renamed(name string) *transactor {
	return &transactor{p.script, name, p.id, p.epoch}
}

// bump returns the request for the epoch after the producer's.
func (p *transactor) bump() *kmsg.InitProducerIDRequest {
	r := initRequest(p.name, longTimeout)
	r.ProducerID, r.ProducerEpoch = p.id, p.epoch
	return r
}

func (p *transactor) addPartitions(t topic, partitions ...int32) *kmsg.AddPartitionsToTxnRequest {
	return &kmsg.AddPartitionsToTxnRequest{
		TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch,
		Topics: []kmsg.AddPartitionsToTxnRequestTopic{{Topic: t.name, Partitions: partitions}},
	}
}

func (p *transactor) addGroup(group string) *kmsg.AddOffsetsToTxnRequest {
	return &kmsg.AddOffsetsToTxnRequest{TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch, Group: group}
}

// commitOffset returns a commit by no member.
func (p *transactor) commitOffset(group string, offset int64, t topic, partitions ...int32) *kmsg.TxnOffsetCommitRequest {
	in := kmsg.TxnOffsetCommitRequestTopic{Topic: t.name, TopicID: t.id}
	for _, partition := range partitions {
		in.Partitions = append(in.Partitions, kmsg.TxnOffsetCommitRequestTopicPartition{
			Partition: partition, Offset: offset, LeaderEpoch: 4, Metadata: new("transactional"),
		})
	}
	return &kmsg.TxnOffsetCommitRequest{
		TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch, Group: group, Generation: -1,
		Topics: []kmsg.TxnOffsetCommitRequestTopic{in},
	}
}

// The attributes of batches.
const transactionalBatch, controlBatch = 0x10, 0x20

// produce returns a request with one transactional record for partition 0.
func (p *transactor) produce(t topic, sequence int32, value string) *kmsg.ProduceRequest {
	b := inSequence(p.id, p.epoch, sequence, value)
	b.Attributes = transactionalBatch
	r := produceRequest(t, 0, encodeBatch(b))
	r.TransactionID = &p.name
	return r
}

// The results of a transaction.
const commit, abort = true, false

func (p *transactor) end(result bool) *kmsg.EndTxnRequest {
	return &kmsg.EndTxnRequest{TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch, Commit: result}
}

// finish ends the transaction with a version of EndTxn, waits until it is complete, and takes the next epoch if there
// is one.
func (p *transactor) finish(version int16, result bool) {
	p.script.with(kmsg.EndTxn, version, func() { p.script.must(p.end(result)) })
	p.epoch = p.await("Complete").ProducerEpoch
}

// await returns the transaction when its state has this prefix, and Kafka has written its markers.
func (p *transactor) await(prefix string) (state kmsg.DescribeTransactionsResponseTransactionState) {
	harness.Eventually(p.script.t, "the state of "+p.name, func() error {
		state = p.script.send(describeTransactions(p.name)).(*kmsg.DescribeTransactionsResponse).TransactionStates[0]
		if strings.HasPrefix(state.State, "Prepare") || !strings.HasPrefix(state.State, prefix) {
			return fmt.Errorf("it is %q", state.State)
		}
		return nil
	})
	return state
}

// try makes a case of the response to a request, and of the producer's state afterwards.
func (p *transactor) try(name string, r kmsg.Request) {
	p.expect(name, p.script.retry(r))
}

// expect makes a case of a response, and of the producer's state.
func (p *transactor) expect(name string, response any) {
	s := p.script
	a, state := s.labels.describe(response), p.await("")
	a["Afterwards"] = s.labels.describe(struct {
		State         string
		ProducerEpoch int16
		NewID         bool
	}{state.State, state.ProducerEpoch, state.ProducerID != p.id})[root]
	s.add(name, a)
}

// tryProduce is try for a request to partition 0. The case has no offsets, which depend on markers, and no message.
func (p *transactor) tryProduce(name string, t topic, r *kmsg.ProduceRequest) {
	s := p.script
	end := func() int64 {
		return s.send(offsetsAt(t.name, -1, 0)).(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0].Offset
	}
	before := end()
	code := s.retry(r).(*kmsg.ProduceResponse).Topics[0].Partitions[0].ErrorCode
	p.expect(name, struct {
		ErrorCode int16
		Appended  int64
	}{code, end() - before})
}

// inEachTxnState calls try with a new producer p for each state of a transaction and each kind of sender. The sender
// has p's transactional id, but may have another epoch or producer id. An ongoing transaction has partition 0 and the
// group "g".
func (s *script) inEachTxnState(what string, t topic, try func(name string, p, sender *transactor)) {
	begin := func(p *transactor) { s.must(p.addPartitions(t, 0), p.addGroup(s.name("g"))) }
	ended := func(version int16, result bool) func(*transactor) {
		return func(p *transactor) {
			begin(p)
			p.finish(version, result)
		}
	}
	for _, state := range []struct {
		name  string
		enter func(*transactor)
	}{
		{"empty", func(*transactor) {}},
		{"ongoing", begin},
		{"committed by v4", ended(4, commit)},
		{"aborted by v4", ended(4, abort)},
		{"committed by v5", ended(5, commit)},
		{"aborted by v5", ended(5, abort)},
	} {
		for _, sender := range []struct {
			name  string
			id    int64
			epoch int16
		}{{"same epoch", 0, 0}, {"epoch-1", 0, -1}, {"epoch-2", 0, -2}, {"epoch+1", 0, 1}, {"another id", 1 << 40, 0}} {
			name := fmt.Sprintf("%s: %s, %s", state.name, what, sender.name)
			p := s.transactor(name).restart(longTimeout).restart(longTimeout)
			state.enter(p)
			try(name, p, &transactor{s, p.name, p.id + sender.id, p.epoch + sender.epoch})
		}
	}
}

func readCommitted(r *kmsg.FetchRequest) *kmsg.FetchRequest {
	r.IsolationLevel = 1
	return r
}

func requireStable(r *kmsg.OffsetFetchRequest) *kmsg.OffsetFetchRequest {
	r.RequireStable = true
	return r
}

// expectDelivered makes a case of the values that a consumer of partition 0 delivers at each isolation level.
func (s *script) expectDelivered(name string, t topic) {
	s.expect(name, struct{ Uncommitted, Committed []string }{
		s.delivered(fetchRequest(at(t, 0, 0))), s.delivered(readCommitted(fetchRequest(at(t, 0, 0)))),
	})
}

// delivered fetches one partition to its end, and returns the first value of each batch that a consumer delivers.
func (s *script) delivered(r *kmsg.FetchRequest) (values []string) {
	for {
		out := s.send(r).(*kmsg.FetchResponse).Topics[0].Partitions[0]
		require.NoError(s.t, kerr.ErrorForCode(out.ErrorCode))
		if len(out.RecordBatches) == 0 {
			return values
		}
		aborted, next := out.AbortedTransactions, &r.Topics[0].Partitions[0].FetchOffset
		for _, b := range decodeBatches(out.RecordBatches) {
			end := b.FirstOffset + int64(b.LastOffsetDelta) + 1
			require.Greater(s.t, end, *next, "a batch before the fetch offset")
			*next = end
			covers := func(a kmsg.FetchResponseTopicPartitionAbortedTransaction) bool {
				return a.ProducerID == b.ProducerID && a.FirstOffset <= b.FirstOffset
			}
			if b.Attributes&controlBatch != 0 {
				aborted = slices.DeleteFunc(aborted, covers)
			} else if b.NumRecords > 0 && !slices.ContainsFunc(aborted, covers) {
				var first kmsg.Record
				require.NoError(s.t, first.ReadFrom(b.Records))
				values = append(values, string(first.Value))
			}
		}
	}
}
