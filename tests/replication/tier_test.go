//go:build buckets

package replication

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/seaweed"
)

// tierAtOnce are the settings of a topic whose records leave the disks as soon as they can.
var tierAtOnce = client.Settings{"remote.storage.enable": "true", "local.retention.ms": "0", "segment.bytes": "1048576"}

// counted is a topic whose records have 1,000 bytes, and begin with their partition and offset.
type counted struct {
	*cluster
	name string
	ends []int64
}

func (c *cluster) newCounted(name string, partitions int, s client.Settings) *counted {
	require.NoError(c.t, c.dial().CreateTopicsWith(c.t.Context(), partitions, s, name))
	return &counted{c, name, make([]int64, partitions)}
}

// produce appends records to each partition.
func (n *counted) produce(records int) {
	k := n.kafka(kgo.DefaultProduceTopic(n.name), kgo.ProducerBatchMaxBytes(64<<10))
	defer k.Close()
	failed := kgo.AbortingFirstErrPromise(k)
	for range records {
		for p := range n.ends {
			value := make([]byte, 1000)
			binary.BigEndian.PutUint64(value, uint64(p)<<48|uint64(n.ends[p]))
			k.Produce(n.t.Context(), &kgo.Record{Partition: int32(p), Value: value}, failed.Promise())
			n.ends[p]++
		}
	}
	require.NoError(n.t, failed.Err())
}

// consume checks that a consumer that begins at an offset gets each later record once, and in order.
func (n *counted) consume(from int64) {
	k := n.kafka(kgo.ConsumeTopics(n.name), kgo.ConsumeStartOffset(kgo.NewOffset().At(from)),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()))
	defer k.Close()
	for next := slices.Repeat([]int64{from}, len(n.ends)); !slices.Equal(next, n.ends); {
		ctx, cancel := context.WithTimeout(n.t.Context(), harness.Timeout)
		fetches := k.PollFetches(ctx)
		cancel()
		require.NoError(n.t, fetches.Err(), "at the offsets %d of %d", next, n.ends)
		for r := range fetches.RecordsAll() {
			if want := next[r.Partition]; r.Offset != want || binary.BigEndian.Uint64(r.Value) != uint64(r.Partition)<<48|uint64(want) {
				n.t.Fatalf("partition %d has offset %d with %x instead of offset %d", r.Partition, r.Offset,
					r.Value[:8], want)
			}
			next[r.Partition]++
		}
	}
}

// localStarts returns the first offset that each partition of a topic has on the disks.
func (c *cluster) localStarts(topic string) (starts []int64, err error) {
	k := c.kafka()
	defer k.Close()
	listed, err := kadm.NewClient(k).ListLocalLogStartOffsets(c.t.Context(), topic)
	starts = make([]int64, len(listed[topic]))
	for p, o := range listed[topic] {
		starts[max(p, 0)] = o.Offset
	}
	return starts, cmp.Or(err, listed.Error())
}

// awaitTiered waits until all records are in the bucket.
func (n *counted) awaitTiered() {
	n.t.Helper()
	n.eventually("tiering", func() error {
		starts, err := n.localStarts(n.name)
		return cmp.Or(err, errorUnless(slices.Equal(starts, n.ends), fmt.Sprint(starts, n.ends)))
	})
}

func (u *uploading) tiered() []bucket.Object {
	objects, err := u.s3.Direct(u.prefix).List(u.t.Context(), "tier", "")
	require.NoError(u.t, err)
	return objects
}

// awaitNoOrphans waits until the bucket has just the live objects.
func (u *uploading) awaitNoOrphans() {
	u.t.Helper()
	u.awaitBucket("the deletion of objects", func(b *api.BucketStatus) bool {
		return b.Tier.Objects == len(u.tiered()) && b.Tier.Missing == 0
	})
}

// onTiered applies faults only to tiered objects.
func onTiered(choose func(*http.Request) seaweed.Fault) func(*http.Request) seaweed.Fault {
	return func(r *http.Request) seaweed.Fault {
		if strings.Contains(r.URL.Path, "/tier/") {
			return choose(r)
		}
		return seaweed.Fault{}
	}
}

func TestTiering(t *testing.T) {
	s3 := seaweed.Start(t, t.TempDir())
	for i, test := range []struct {
		name string
		run  func(t *testing.T, s3 *seaweed.Server, prefix string)
	}{
		{"clients see no difference", testTieredLikeLocal}, {"faults", testTierFaults}, {"the leader dies at each step",
			testLeaderDiesInTiering},
		{"objects are deleted", testObjectsAreDeleted}, {"restore", testRestoreOfTiered}, {"damage", testDamagedObjects},
		{"slow readers", testSlowReadersOfTiered},
	} {
		t.Run(test.name, func(t *testing.T) { test.run(t, s3, "test"+strconv.Itoa(i)) })
	}
}

// askJSON sends an HTTP request to a node until that is available, and decodes the response. Without a body, it is a
// GET.
func (c *cluster) askJSON(n *node, path, body string, response any) {
	c.t.Helper()
	c.eventually(path, func() error {
		request, err := http.NewRequestWithContext(c.t.Context(), map[bool]string{true: "GET", false: "POST"}[body == ""], "http://"+n.Address()+path, strings.NewReader(body))
		require.NoError(c.t, err)
		r, err := http.DefaultClient.Do(request)
		require.NoError(c.t, err)
		defer r.Body.Close()
		text, err := io.ReadAll(r.Body)
		if r.StatusCode == http.StatusServiceUnavailable {
			return errors.New(string(text))
		}
		require.Equal(c.t, http.StatusOK, r.StatusCode, "%s", text)
		require.NoError(c.t, cmp.Or(err, json.Unmarshal(text, response)))
		return nil
	})
}

// readEverywhere reads a topic with each protocol, and returns the results, without the name of the topic.
func (c *cluster) readEverywhere(n *node, topic string, committed int, times []int64) map[string][]string {
	t, got := c.t, map[string][]string{}
	type record struct {
		Partition, Offset int64
		Key               string
	}
	k := c.kafka(kgo.ConsumeTopics(topic))
	for len(got["kafka"]) < committed {
		fetches := k.PollFetches(t.Context())
		require.NoError(t, fetches.Err())
		for r := range fetches.RecordsAll() {
			got["kafka"] = append(got["kafka"], fmt.Sprint(r.Partition, r.Offset, r.Timestamp.UnixMilli(), r.LeaderEpoch, r.ProducerEpoch, string(r.Key), len(r.Value)))
		}
	}
	slices.Sort(got["kafka"])
	for _, ms := range append(times, -2, -3) {
		listed, err := kadm.NewClient(k).ListOffsetsAfterMilli(t.Context(), ms, topic)
		require.NoError(t, cmp.Or(err, listed.Error()))
		for p := range int32(len(listed[topic])) {
			o := listed[topic][p]
			got["times"] = append(got["times"], fmt.Sprint(ms, o.Offset, o.Timestamp, o.LeaderEpoch))
		}
	}
	for _, query := range []string{
		"order=oldest", "order=newest", "since=" + time.UnixMilli(times[1]).UTC().Format(time.RFC3339Nano),
	} {
		var page struct {
			Records   []record
			Cursor    string
			Remaining int
		}
		for cursor := ""; cursor == "" || page.Remaining > 0; cursor = "&cursor=" + page.Cursor {
			c.askJSON(n, "/v1/topics/"+topic+"/records?limit=333&cut=20&"+query+cursor, "", &page)
			for _, r := range page.Records {
				got[query] = append(got[query], fmt.Sprint(r))
			}
		}
	}
	for len(got["queue"]) < committed {
		var received struct {
			Deliveries []struct {
				Receipt string
				Record  record
			}
		}
		c.askJSON(n, "/v1/queues/"+topic+"/receive",
			`{"topic":"`+topic+`","from":"start","limit":1000,"wait":"1s"}`, &received)
		var receipts []string
		for _, d := range received.Deliveries {
			got["queue"], receipts = append(got["queue"], fmt.Sprint(d.Record)), append(receipts, strconv.Quote(d.Receipt))
		}
		if len(receipts) > 0 {
			c.askJSON(n, "/v1/queues/"+topic+"/acknowledge", `{"accept":[`+strings.Join(receipts, ",")+`]}`, new(any))
		}
	}
	slices.Sort(got["queue"])
	for _, flags := range [][]string{nil, {"--partition", "1"}, {"--last", "5"}} {
		r := run(t, append([]string{"consume", topic, "--nodes", n.Address()}, flags...)...)
		require.Zero(t, r.Code, r.Stderr)
		for line := range strings.Lines(r.Stdout) {
			got[fmt.Sprint("zue", flags)] = append(got[fmt.Sprint("zue", flags)], line[:20])
		}
	}
	return got
}

// Two topics get the same transactions, under two leaders. One is tiered. A node then loses its disk, and serves both.
func testTieredLikeLocal(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 3)
	require.NoError(t, u.dial().CreateTopicsWith(t.Context(), 3, tierAtOnce, "tiered"))
	require.NoError(t, u.dial().CreateTopics(t.Context(), 3, "local"))
	k, began, committed := u.kafka(kgo.TransactionalID("both")), time.Now().Add(-time.Hour).UnixMilli(), 0
	const rounds, each = 40, 100
	for round := range rounds {
		require.NoError(t, k.BeginTransaction())
		for part := range 5 {
			p, key := rand.Int32N(3), fmt.Sprint(round, "-", part)
			times := rand.Perm(each / 5)
			for _, topic := range []string{"tiered", "local"} {
				var records []*kgo.Record
				for _, late := range times {
					value := fmt.Sprintf("%-20s", key) + strings.Repeat("in "+topic[:5]+",", 150)
					records = append(records, &kgo.Record{
						Topic:     topic,
						Partition: p,
						Key:       []byte(key),
						Value:     []byte(value),
						Timestamp: time.UnixMilli(began + int64(10*round+late)),
					})
				}
				require.NoError(t, k.ProduceSync(t.Context(), records...).FirstErr())
			}
		}
		commit := round%4 != 1
		require.NoError(t, k.EndTransaction(t.Context(), kgo.TransactionEndTry(commit)))
		if commit {
			committed += each
		}
		if round == rounds/2 {
			_, err := u.dial().Transfer(t.Context(), 0)
			require.NoError(t, err)
			u.waitHealthy()
		}
	}
	for _, n := range u.nodes {
		u.eventually("the removal from the disk", func() error { return n.CheckErased("in tiere,") })
	}
	wiped := u.nodes[u.leader().ID%3]
	wiped.Kill()
	wiped.Wipe()
	wiped.Start()
	u.waitHealthy()
	u.waitEqual()
	u.eventually("a copy without tiered records", func() error { return wiped.CheckErased("in tiere,") })
	for _, command := range [][]string{{"cluster", "verify"}, {"consume", "--all", "--last", "1"}, {"topic", "describe", "tiered"}} {
		_, err := u.dial().Append(t.Context(), nil, []byte("local"))
		require.NoError(t, err)
		u.waitEqual()
		r := run(t, append(command, "--nodes", wiped.Address())...)
		require.Zero(t, r.Code, r.Stderr)
		require.Regexp(t, `the same: |^local$|bytes +tiered`, r.Stdout+r.Stderr)
	}

	times := []int64{0, began + 215, began + 333, began + 10*rounds + 20}
	want := u.readEverywhere(wiped, "local", committed, times)
	s3.SetFaults(flaky)
	got := u.readEverywhere(wiped, "tiered", committed, times)
	require.Len(t, want["order=newest"], committed)
	for how := range want {
		assert.True(t, slices.Equal(want[how], got[how]), "%s: %d and %d results", how, len(want[how]), len(got[how]))
	}
	require.Equal(t, want["times"], got["times"])
}

// fetchCode returns the error code for a fetch from partition 0 of a topic.
func (c *cluster) fetchCode(topic string, offset int64) int16 {
	k := c.kafka()
	defer k.Close()
	described, err := kadm.NewClient(k).ListTopics(c.t.Context(), topic)
	require.NoError(c.t, err)
	r, p := kmsg.NewPtrFetchRequest(), kmsg.NewFetchRequestTopicPartition()
	p.FetchOffset, p.PartitionMaxBytes = offset, 1000
	r.Topics = []kmsg.FetchRequestTopic{{
		Topic: topic, TopicID: described[topic].ID, Partitions: []kmsg.FetchRequestTopicPartition{p},
	}}
	response, err := r.RequestWith(c.t.Context(), k.Broker(c.leader().ID))
	require.NoError(c.t, err)
	return response.Topics[0].Partitions[0].ErrorCode
}

func testTierFaults(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 3, "--bucket-keep", "8s")
	n, local := u.newCounted("tiered", 2, tierAtOnce), u.newCounted("local", 1, nil)
	for _, fault := range []seaweed.Fault{
		{Status: 503}, {Status: 403}, {Status: 500, Stored: true}, {Cut: true}, {Delay: 3 * time.Second},
	} {
		unread := n.ends[0]
		n.produce(1500)
		n.awaitTiered()
		s3.SetFaults(onTiered(func(r *http.Request) seaweed.Fault {
			if fault.Cut && r.Method == http.MethodGet { // the rest of a cut body would arrive with the next request
				return seaweed.Fault{Status: 404}
			}
			return fault
		}))
		tiered := slices.Clone(n.ends)
		n.produce(1500)
		local.produce(10)
		u.awaitBucket("lag", func(b *api.BucketStatus) bool {
			require.NotContains(t, b.Tier.Problem, seaweed.AccessKey)
			return b.Tier.LagSeconds > 1 && b.Tier.BacklogBytes > 0 && (fault.Delay > 0 || b.Tier.Problem != "")
		})
		if fault.Delay == 0 { // a slow download is no error, and neither is one that the server is still retrying
			u.eventually("a failed fetch", func() error {
				return errorUnless(u.fetchCode("tiered", unread) == kerr.KafkaStorageError.Code,
					fmt.Sprintf("%+v", fault))
			})
		}
		local.consume(0)
		if fault.Delay == 0 {
			starts, err := u.localStarts("tiered")
			require.NoError(t, err)
			require.Equal(t, tiered, starts, "no object was verified")
			n.consume(tiered[0])
		}
		s3.SetFaults(flaky)
	}
	n.awaitTiered()
	n.consume(0)
	s3.SetFaults(nil)
	u.awaitNoOrphans()
	u.loseDisks()
}

func testLeaderDiesInTiering(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 3, "--bucket-keep", "2s")
	n := u.newCounted("tiered", 2, tierAtOnce)
	for _, method := range []string{http.MethodPut, http.MethodGet} {
		for _, answered := range []bool{false, true} {
			leader := u.leader()
			process, done := leader.Process, new(atomic.Bool)
			kill := func() {
				if done.CompareAndSwap(false, true) {
					_ = process.Cmd.Process.Kill() // it runs
				}
			}
			s3.SetFaults(onTiered(func(r *http.Request) seaweed.Fault {
				switch {
				case r.Method != method || done.Load():
					return seaweed.Fault{}
				case answered:
					return seaweed.Fault{After: kill}
				}
				return seaweed.Fault{Before: kill, Status: 500}
			}))
			n.produce(1500)
			u.eventually(method, func() error { return errorUnless(done.Load(), "no such request") })
			leader.Kill()
			leader.Start()
			u.waitHealthy()
		}
	}
	n.consume(0)
	n.awaitTiered()
	u.awaitNoOrphans()
	n.consume(0)
}

func testObjectsAreDeleted(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 1, "--bucket-keep", "2s")
	cl, topics := u.dial(), map[string]*counted{}
	for _, name := range []string{"old", "large", "trimmed", "deleted", "disabled"} {
		topics[name] = u.newCounted(name, 1, tierAtOnce)
		topics[name].produce(5000)
	}
	for _, n := range topics {
		n.awaitTiered()
	}
	alter := func(name string, s client.Settings) error { return cl.AlterTopics(t.Context(), s, name) }
	require.NoError(t, alter("old", client.Settings{"retention.ms": "1"}))
	require.NoError(t, alter("large", client.Settings{"retention.bytes": "2000000"}))
	require.ErrorContains(t, alter("large", client.Settings{"cleanup.policy": "compact"}),
		"compacted topics stay local")
	require.ErrorContains(t, alter("disabled", client.Settings{"remote.storage.enable": "false"}),
		"remote.log.delete.on.disable=true")
	require.NoError(t, alter("disabled", client.Settings{
		"remote.storage.enable": "false", "remote.log.delete.on.disable": "true",
	}))
	require.NoError(t, cl.DeleteTopics(t.Context(), "deleted"))
	_ = alter("disabled", client.Settings{"remote.log.delete.on.disable": "false"}) // it is refused unless the records are gone
	admin, trim := kadm.NewClient(u.kafka()), kadm.Offsets{}
	trim.AddOffset("trimmed", 0, 3333, -1)
	_, err := admin.DeleteRecords(t.Context(), trim)
	require.NoError(t, err)

	var large int64
	u.eventually("retention", func() error {
		starts, err := admin.ListStartOffsets(t.Context(), "old", "large", "disabled")
		large = starts["large"][0].Offset
		return cmp.Or(err, errorUnless(starts["old"][0].Offset == 5000 && starts["disabled"][0].Offset == 5000 && large > 0, fmt.Sprint(starts)))
	})
	require.InDelta(t, 2500, 5000-large, 650, "2 MB, and less than one object more")
	u.awaitNoOrphans()
	var bytes int64
	for _, o := range u.tiered() {
		bytes += o.Size
	}
	require.Less(t, bytes, int64(6_200_000), "of 25 MB")
	topics["large"].consume(large)
	topics["trimmed"].consume(3333)
	require.Equal(t, kerr.OffsetOutOfRange.Code, u.fetchCode("trimmed", 3332))
}

// A deleted topic is restored when no base has its records any more. The new cluster then does without the old prefix.
func testRestoreOfTiered(t *testing.T, s3 *seaweed.Server, prefix string) {
	old := newUploading(t, s3, prefix, 1)
	n := old.newCounted("tiered", 2, tierAtOnce)
	n.produce(3000)
	n.awaitTiered()
	require.NoError(t, old.dial().DeleteTopics(t.Context(), "tiered"))
	_, err := old.dial().Append(t.Context(), nil, []byte("after the deletion"))
	require.NoError(t, err)
	old.awaitUpload()
	old.nodes[0].Stop() // the next leader collects garbage
	old.nodes[0].Start()
	old.awaitBucket("a listing", func(b *api.BucketStatus) bool { return b.StoredBytes > 0 })
	old.loseDisks()

	u := &uploading{old.restore("--before-deletion-of", "tiered"), s3, prefix + "-new"}
	restart := func(flags ...string) {
		u.nodes[0].Stop()
		u.nodes[0].Flags = flags
		u.nodes[0].Start()
		u.waitHealthy()
	}
	require.Equal(t, kerr.KafkaStorageError.Code, u.fetchCode("tiered", 0), "without a bucket")
	restart("--bucket", s3.Location(u.prefix))
	u.awaitBucket("a refusal", func(b *api.BucketStatus) bool {
		return b.Refused && strings.Contains(b.Problem, "--former-bucket")
	})
	require.Equal(t, kerr.KafkaStorageError.Code, u.fetchCode("tiered", 0), "without the former bucket")

	s3.SetFaults(onTiered(func(r *http.Request) seaweed.Fault {
		return seaweed.Fault{Status: map[string]int{http.MethodPut: 403}[r.Method]}
	}))
	restart("--bucket", s3.Location(u.prefix), "--former-bucket", s3.Location(prefix))
	u.awaitBucket("objects to copy", func(b *api.BucketStatus) bool { return b.Tier.ObjectsToCopy > 0 })
	n.cluster = u.cluster
	n.consume(0)
	s3.SetFaults(flaky)
	u.awaitBucket("the copies", func(b *api.BucketStatus) bool { return b.Tier.ObjectsToCopy == 0 && b.Tier.Missing == 0 })
	s3.SetFaults(nil)
	restart("--bucket", s3.Location(u.prefix))
	n.produce(3000)
	n.consume(0)
	require.Len(t, old.tiered(), len(slices.DeleteFunc(u.tiered(), func(o bucket.Object) bool {
		return !slices.ContainsFunc(old.tiered(), func(p bucket.Object) bool { return p.Key == o.Key })
	})))
}

func testDamagedObjects(t *testing.T, s3 *seaweed.Server, prefix string) {
	u := newUploading(t, s3, prefix, 1, "--bucket-keep", "8s")
	n, direct := u.newCounted("tiered", 1, tierAtOnce), s3.Direct(prefix)
	n.produce(1500)
	n.awaitTiered()
	u.awaitUpload()
	first := u.tiered()[0]
	body, err := direct.Get(t.Context(), first.Key, 0, -1)
	require.NoError(t, err)
	data, err := io.ReadAll(body)
	require.NoError(t, cmp.Or(err, body.Close()))
	flip := func() {
		data[500]++
		require.NoError(t, direct.Put(t.Context(), first.Key, first.Size, func(w io.Writer) error {
			_, err := w.Write(data)
			return err
		}))
	}

	flip()
	require.Equal(t, kerr.KafkaStorageError.Code, u.fetchCode("tiered", 0))
	require.Contains(t, run(t, "consume", "tiered", "--timeout", "5s", "--nodes", u.nodes[0].Address()).Stderr,
		"an object is damaged")
	verified, err := exec.Command(harness.Server, "verify", s3.Location(prefix)).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(verified), first.Key)

	require.NoError(t, direct.Delete(t.Context(), []string{first.Key}))
	u.awaitBucket("the missing object", func(b *api.BucketStatus) bool {
		return strings.Contains(b.Tier.Damage, "offsets 0 to")
	})
	require.Equal(t, kerr.KafkaStorageError.Code, u.fetchCode("tiered", 0))
	u.eventually("a base backup without records", func() error {
		out, _ := exec.Command(harness.Server, "verify", s3.Location(prefix)).CombinedOutput()
		return errorUnless(strings.Contains(string(out), "Its files have no records"), string(out))
	})
	out, err := exec.Command(harness.Server, "verify", s3.Location(prefix)).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), first.Key)

	data[500] -= 2
	flip()
	n.consume(0)
	u.awaitNoOrphans()
}

// Clients that never read their responses must not keep more tiered batches on the heap than the server's memory
// permits.
func testSlowReadersOfTiered(t *testing.T, s3 *seaweed.Server, prefix string) {
	const batches, batchBytes, readers = 16, 5 << 20, 96
	u := newUploading(t, s3, prefix, 1, "--max-memory", "64MiB")
	n, node := u.newCounted("tiered", 1, tierAtOnce), u.nodes[0]
	k := u.kafka(kgo.ProducerBatchMaxBytes(2 * batchBytes))
	for ; n.ends[0] < batches; n.ends[0]++ {
		require.NoError(t, k.ProduceSync(t.Context(), &kgo.Record{Topic: "tiered", Value: make([]byte, batchBytes)}).FirstErr())
	}
	n.awaitTiered()
	var most int64
	for i := range int64(readers) {
		c, r := dialAnonymous(node), kmsg.FetchRequest{Version: 4, ReplicaID: -1, MaxBytes: batchBytes}
		t.Cleanup(c.close)
		r.Topics = []kmsg.FetchRequestTopic{{
			Topic: "tiered", Partitions: []kmsg.FetchRequestTopicPartition{{FetchOffset: i % batches}},
		}}
		c.send(new(kmsg.RequestFormatter).AppendRequest(nil, &r, 1))
		require.NoError(t, c.SetDeadline(time.Now().Add(100*time.Millisecond)))
		_, _ = c.in.Peek(1) // the response may wait for memory
		bytes, err := node.memory()
		require.NoError(t, err)
		most = max(most, bytes)
	}
	t.Logf("%d MiB", most>>20)
	require.Less(t, most, int64(readers*batchBytes/2))
}

// TestSmallDisk appends ten times the size of a server's disk to a topic, and reads it. With -measure, the disk has 1
// GiB, and the server has only the flag --bucket. The bucket then needs up to 25 GB.
func TestSmallDisk(t *testing.T) {
	s3 := seaweed.Start(t, t.TempDir())
	s3.Bypass()
	disk, partitions, flags := 1<<30, 20, []string{"--bucket", s3.Location("zue")}
	if !*harness.Measure {
		disk, partitions, flags = 48<<20, 5, append(flags, "--segment-size", "2MiB", "--clean-interval", "200ms")
	}
	c := &cluster{t: t}
	c.connect = c.connectPastDoors
	c.add(flags).StartOnDisk(strconv.Itoa(disk))
	c.waitHealthy()
	n := c.newCounted("large", partitions,
		client.Settings{"remote.storage.enable": "true", "local.retention.bytes": strconv.Itoa(disk / 200)})
	began := time.Now()
	n.produce(10*disk/partitions/1000 + 1)
	appended := time.Now()
	n.consume(0)
	t.Logf("%d MiB: appended in %v, read in %v", 10*disk>>20, appended.Sub(began), time.Since(appended))
}
