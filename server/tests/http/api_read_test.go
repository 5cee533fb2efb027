package http_test

import (
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
)

// fullPages keeps a slow machine from ending a page early.
func fullPages(o *broker.Options) { o.Limits.Timeouts.Page = time.Hour }

// Pages in both directions, from any cursor and any node, have the committed records in the order of the log. The log
// has both layouts, compressed batches, aborted transactions, and many segments.
func TestAPIReadsInOrder(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 3, func(o *server.MemberOptions) {
		o.Storage.SegmentBytes = storage.MinSegmentBytes
		servertest.TuneBroker(o, fullPages)
	})
	c.AwaitWhole(0)
	var nodes []*servertest.API
	for _, n := range c.Nodes {
		nodes = append(nodes, servertest.NewAPI(t, n.Address))
	}
	rng, ctx := rand.New(rand.NewPCG(1, 2)), t.Context()
	want := []string{"plain 1", "plain 2"}
	for _, value := range want {
		nodes[0].Put("default", 0, value)
	}
	for _, topic := range []string{"a", "other"} {
		nodes[0].Want(http.StatusCreated, "POST /v1/topics", `{"name":"`+topic+`","partitions":5}`)
	}
	producer := servertest.KafkaClient(t, c.Nodes[0].Address, kgo.TransactionalID("order"),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.ZstdCompression()))
	for round := range 120 {
		topic, partition, commit := []string{"a", "a", "default", "other"}[rng.IntN(4)], rng.Int32N(5), rng.IntN(4) > 0
		if topic == "default" {
			partition = 0
		}
		var records []*kgo.Record
		for i := range 1 + rng.IntN(12) {
			records = append(records, &kgo.Record{
				Topic:     topic,
				Partition: partition,
				Value:     fmt.Append(nil, "Round ", round, i),
				Timestamp: time.UnixMilli(int64(1000 * (round + 1))),
			})
			if commit && topic != "other" {
				want = append(want, string(records[i].Value))
			}
		}
		require.NoError(t, producer.BeginTransaction())
		require.NoError(t, producer.ProduceSync(ctx, records...).FirstErr())
		require.NoError(t, producer.EndTransaction(ctx, kgo.TransactionEndTry(commit)))
	}
	const forward, backward = "/v1/records?topics=a,default", "/v1/records?topics=default,a&order=newest"
	for _, at := range []int{1, 2, 3, 77, 200, len(want)} {
		first := nodes[at%3].Page(fmt.Sprint(forward, "&limit=", at))
		require.Equal(t, want[:at], first.Values())
		last := nodes[at%3].Page(fmt.Sprint(backward, "&limit=", len(want)-at+1))
		require.Equal(t, servertest.Reversed(want[at-1:]), last.Values())
		for cursor, at := range map[string]int{
			first.Cursor: at, last.Cursor: at - 1, first.StartCursor: 0, last.StartCursor: len(want),
		} {
			got := servertest.Pages(nodes, rng, forward, cursor)
			require.Equal(t, want[at:], append([]string{}, got...))
			got = servertest.Pages(nodes, rng, backward, cursor)
			require.Equal(t, want[:at], append([]string{}, servertest.Reversed(got)...))
		}
	}
	matching := slices.DeleteFunc(slices.Clone(want), func(v string) bool { return !strings.HasPrefix(v, "Round 5") })
	require.Equal(t, matching, nodes[0].Page(forward+"&search=rOUND+5").Values())
	require.Equal(t, servertest.Reversed(matching), nodes[0].Page(backward+"&search=rOUND+5").Values())
	require.Equal(t, nodes[0].Page("/v1/topics/a/records?since=1970-01-01T00:01:00Z&order=newest&limit=1").StartCursor,
		nodes[1].Page("/v1/topics/a/records?since=1970-01-01T00:01:00Z").StartCursor)
	require.Regexp(t, `^Round (59|6\d) 0$`,
		nodes[1].Page("/v1/topics/a/records?since=1970-01-01T00:01:00Z").Records[0].Value)
}

// A search that finds nothing ends with its time, and continues at its cursor. So a client sees progress, and can stop.
func TestAPISearchInSteps(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()},
		func(o *broker.Options) { o.Limits.Timeouts.Page = 0 })
	a := servertest.NewAPI(t, addr)
	for i := range 5 { // the text lies across two windows of the search
		a.Put("default", 0, strings.Repeat("-", 16<<10-3)+fmt.Sprint("Needle", i)+strings.Repeat("-", 300<<10))
	}
	for _, order := range []string{"oldest", "newest"} {
		path := "/v1/topics/default/records?search=nEEDLE2&cut=0&order=" + order
		var found []servertest.Record
		for p, remaining := a.Page(path), 4; remaining >= 0; p, remaining = a.Page(path+"&cursor="+p.Cursor),
			remaining-1 {
			require.Equal(t, []int{1, remaining}, []int{p.Scanned, p.Remaining})
			found = append(found, p.Records...)
		}
		require.Equal(t, []servertest.Record{{Topic: "default", Offset: 2}}, found)
	}
}

func TestAPIFilter(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()}, fullPages)
	a := servertest.NewAPI(t, addr)
	const small, large, gift = `{"total":5}`, `{"total":100.5}`, `{"total":200,"note":"gift"}`
	for _, value := range []string{small, large, "text", gift} {
		a.Put("default", 0, value)
	}
	path := servertest.Filtered(`value.total > 100`)
	p := a.Page(path)
	require.Equal(t, []string{large, gift}, p.Values())
	require.Equal(t, []any{4, 1, "no such key: total"}, []any{p.Scanned, p.FilterErrors, p.FilterError})
	require.Equal(t, []string{gift, large}, a.Page(path+"&order=newest").Values())
	require.Equal(t, []string{gift}, a.Page(path+"&search=gift").Values())
	require.Equal(t, []string{"text"}, a.Page("/v1/records?topics=default&filter=offset==2").Values())
	require.NotContains(t, a.Want(http.StatusOK, "GET "+servertest.Filtered(`key == "k"`), ""), "filter_error")
	require.Contains(t, a.Want(http.StatusUnprocessableEntity, "GET "+servertest.Filtered(`total > 3`), ""),
		`"filter: column 1: unknown name \"total\"`)

	s := a.Follow(path + "&from=end")
	a.Put("default", 0, small)
	a.Put("default", 0, gift)
	s.Want(t, `"offset":5`)
}

// A read must not skip a record for which the filter is too expensive, because the record might match.
func TestAPIFilterStopsAtItsLimit(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()}, fullPages)
	a := servertest.NewAPI(t, addr)
	for _, value := range []string{"first", strings.Repeat("a", 100<<10), "last"} {
		a.Put("default", 0, value)
	}
	const tooExpensive = "offset 1 of default/0: the filter exceeds its limit"
	path := servertest.Filtered(`!value.matches("a{1000}b")`)
	for order, want := range map[string]string{"&order=oldest": "first", "&order=newest": "last"} {
		p := a.Page(path + order)
		require.Equal(t, []string{want}, p.Values())
		require.Positive(t, p.Remaining)
		require.Contains(t, a.Want(http.StatusUnprocessableEntity, "GET "+path+order+"&cursor="+p.Cursor, ""),
			tooExpensive)
	}
	s := a.Follow(path)
	s.Want(t, "first")
	s.Want(t, tooExpensive)
}

// The time that a filter takes ends a page even in the middle of a batch.
func TestAPIFilterInSteps(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{Sync: storage.SyncNever()},
		func(o *broker.Options) { o.Limits.Timeouts.Page = 0 })
	a := servertest.NewAPI(t, addr)
	a.Want(http.StatusOK, "POST /v1/topics/default/records", `{"records":[{"value":"a"},{"value":"b"},{"value":"c"}]}`)
	for _, order := range []string{"&order=oldest", "&order=newest"} {
		path := servertest.Filtered(`value == "b"`) + order
		first := a.Page(path)
		require.Equal(t, []int{1, 2}, []int{first.Scanned, first.Remaining})
		require.Equal(t, []string{"b"}, a.Page(path+"&cursor="+first.Cursor).Values())
	}
}

// An open transaction holds back later records of all partitions. A cursor from the end is before it.
func TestAPIReadsWaitForTransactions(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t"}`)
	a.Put("t", 0, "before")
	producer := servertest.KafkaClient(t, addr, kgo.TransactionalID("open"))
	beginWithRecords(t, producer, "default", 1)
	a.Put("t", 0, "after")
	const path = "/v1/records?topics=t,default"
	require.Equal(t, []string{"before"}, a.Page(path+"&order=newest").Values())
	all, end := a.Page(path), a.Page(path+"&from=end")
	require.Equal(t, []string{"before"}, all.Values())
	require.Zero(t, all.Remaining, "a client would ask again at once")
	streams := []*servertest.Stream{
		a.Follow(path + "&cursor=" + all.Cursor),
		a.Follow(path + "&cursor=" + end.Cursor),
		a.Follow(path + "&from=end"),
	}
	require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryCommit))
	for _, s := range streams {
		s.Want(t, `"topic":"default"`)
		s.Want(t, `"after"`)
	}
}

// A cursor outlasts compaction. It fails if unread records were trimmed, or its topic is another one.
func TestAPICursorAfterRemovals(t *testing.T) {
	t.Parallel()
	c := servertest.StartCluster(t, 1, func(o *server.MemberOptions) {
		o.Storage.SegmentBytes, o.CleanInterval = storage.MinSegmentBytes, 10*time.Millisecond
		servertest.TuneBroker(o, fullPages)
	})
	a, rng := servertest.NewAPI(t, c.Nodes[0].Address), rand.New(rand.NewPCG(1, 2))
	a.Want(http.StatusCreated, "POST /v1/topics",
		`{"name":"compacted","partitions":2,"settings":{"cleanup.policy":"compact"}}`)
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":2}`)
	for i := range 10 {
		a.Put("compacted", i%2, "old")
		a.Put("t", i%2, fmt.Sprint(i))
		a.Want(http.StatusOK, "POST /v1/topics/compacted/records",
			fmt.Sprintf(`{"records":[{"key":"%d","value":"%[1]d"}]}`, i))
	}
	const compacted, records = "/v1/records?topics=compacted", "/v1/topics/t/records"
	const both = "/v1/records?topics=compacted,t"
	ofBoth := a.Page(both + "&limit=11").Cursor
	middle, read := a.Page(compacted+"&limit=9").Cursor, a.Page(records+"?limit=4").Cursor
	c.Eventually("compaction", func() error {
		a.Put("compacted", rng.IntN(2), strings.Repeat("new", 1000))
		if p := a.Page(compacted + "&search=old"); len(p.Records) > 0 || p.Remaining > 0 {
			return fmt.Errorf("%d old records", len(p.Records))
		}
		return nil
	})
	require.Equal(t, strings.Fields("4 5 6 7 8 9"), a.Page(compacted+"&limit=6&cursor="+middle).Values())
	require.Equal(t, strings.Fields("3 2 1 0"), a.Page(compacted+"&order=newest&cursor="+middle).Values())

	trim := func(before int64) {
		offsets := kadm.Offsets{}
		offsets.AddOffset("t", 1, before, -1)
		_, err := kadm.NewClient(servertest.KafkaClient(t, a.Address)).DeleteRecords(t.Context(), offsets)
		require.NoError(t, err)
	}
	trim(2) // the values 1 and 3
	require.Equal(t, strings.Fields("4 5 6 7 8 9"), a.Page(records+"?cursor="+read).Values())
	trim(3)
	require.Contains(t, a.Want(http.StatusConflict, "GET "+records+"?cursor="+read, ""), "not read yet")
	a.Want(http.StatusConflict, "GET "+both+"&cursor="+ofBoth, "") // the gaps of compaction do not hide it
	a.With("Accept", "text/event-stream").With("Last-Event-ID", read).Want(http.StatusConflict, "GET "+records, "")
	a.Want(http.StatusConflict, "GET "+records+"?partition=1&offset=2", "")
	require.Equal(t, strings.Fields("2 0"), a.Page(records+"?order=newest&cursor="+read).Values())
	require.Equal(t, strings.Fields("0 2 4 6 7 8 9"), a.Page(records).Values())

	a.Want(http.StatusNoContent, "PATCH /v1/topics/compacted", `{"settings":{"cleanup.policy":"delete"}}`)
	require.Equal(t, []string{"4"}, a.Page(compacted+"&limit=1&cursor="+middle).Values())

	end := a.Page(records).Cursor
	s := a.Follow(records + "?cursor=" + end)
	a.Want(http.StatusNoContent, "DELETE /v1/topics/t", "")
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":2}`)
	s.Want(t, `"status":404`)
	require.Contains(t, a.Want(http.StatusConflict, "GET "+records+"?cursor="+end, ""), "created again")
}

// A cursor from before format level 4 has a sum of offsets. A node that has cleaned aborted records away finds lower
// offsets for a point than another node. Its cursors are valid there, too.
func TestAPICursorAfterAbortedRecords(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t"}`)
	a.Put("default", 0, "first")
	producer := servertest.KafkaClient(t, addr, kgo.TransactionalID("aborted"))
	for range 2 {
		beginWithRecords(t, producer, "default", 5)
		require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryAbort))
	}
	a.Put("t", 0, "second")
	a.Put("default", 0, "third")
	const path = "/v1/records?topics=t,default"
	cursor, err := base64.RawURLEncoding.DecodeString(a.Page(path + "&limit=2").Cursor)
	require.NoError(t, err)
	var summed []byte // see docs/internals/http.md
	for _, topic := range servertest.NewPeer(t, addr).Topics(api.TopicLookup{Names: []string{"default", "t"}}).Topics {
		summed = binary.BigEndian.AppendUint32(summed, topic.Partitions[0].Number)
	}
	binary.BigEndian.PutUint32(cursor[20:], crc32.ChecksumIEEE(summed))
	for sum, status := range map[uint64]int{12: http.StatusOK, 2: http.StatusOK, 1: http.StatusConflict} {
		binary.BigEndian.PutUint64(cursor[8:], sum)
		a.Want(status, "GET "+path+"&cursor="+base64.RawURLEncoding.EncodeToString(cursor), "")
	}
}

// A long poll and a stream get the records of a partition that is added while they wait, before later ones.
func TestAPIFollowsNewPartitions(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	a := servertest.NewAPI(t, addr)
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t"}`)
	s := a.Follow("/v1/topics/t/records")
	var poll sync.WaitGroup
	poll.Go(func() { assert.Equal(t, []string{"first"}, a.Page("/v1/topics/t/records?wait=1m&limit=1").Values()) })
	a.Want(http.StatusNoContent, "PATCH /v1/topics/t", `{"partitions":2}`)
	a.Put("t", 1, "first")
	a.Put("t", 0, "second")
	s.Want(t, "first")
	s.Want(t, "second")
	poll.Wait()
}

// A stream that moves from node to node gets each record once and in order, while writers append and the leader
// restarts.
func TestAPIStreamReconnects(t *testing.T) {
	t.Parallel()
	const writers, each = 3, 300
	c := servertest.StartCluster(t, 3)
	c.AwaitWhole(0)
	led := c.Leader()
	a := servertest.NewAPI(t, c.Followers(led)[0].Address)
	a.Want(http.StatusCreated, "POST /v1/topics", `{"name":"t","partitions":7}`)
	const path = "/v1/records?topics=t,default"
	id := a.Page(path).Cursor
	var tasks sync.WaitGroup
	defer tasks.Wait()
	for w := range writers {
		tasks.Go(func() {
			for i := range each { // an append during the restart may fail
				a.Call("POST /v1/append", fmt.Sprintf(
					`{"appends":[{"topic":"t","records":[{"key":"%d","value":"%d %[1]d"},{"value":"%[2]d %[1]d b"}]},
					{"topic":"default","records":[{"value":"%[2]d %[1]d c"}]}]}`, i, w))
			}
			for status := 0; status != http.StatusOK; {
				status, _ = a.Call("POST /v1/topics/t/records", fmt.Sprintf(`{"records":[{"value":"end %d"}]}`, w))
			}
		})
	}
	var got []string
	rng, ended := rand.New(rand.NewPCG(1, 2)), map[string]bool{}
	for round := 0; len(ended) < writers; round++ {
		if round == 5 {
			led.Shutdown()
			led.Start()
		}
		r, err := servertest.NewAPI(t, c.Nodes[round%3].Address).With("Accept", "text/event-stream").
			With("Last-Event-ID", id).Send("GET "+path, "")
		require.NoError(t, err)
		require.Equal(t, http.StatusOK, r.StatusCode)
		s := servertest.NewStream(r, id)
		for n := rng.IntN(100); n > 0 && len(ended) < writers; n-- {
			data, err := s.Next()
			if err != nil || strings.Contains(data, `"status":503`) {
				break
			}
			value := servertest.Decoded[servertest.Record](t, data).Value
			got = append(got, value)
			if strings.HasPrefix(value, "end") {
				ended[value] = true
			}
		}
		id = s.ID
		require.NoError(t, s.Close())
	}
	want := servertest.Pages([]*servertest.API{a}, rng, path, a.Page(path).StartCursor)
	require.Greater(t, len(got), writers*each)
	require.Equal(t, want[:len(got)], got)
}
