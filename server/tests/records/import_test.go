package records_test

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/vfs"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/sparse"
)

const beingImported = "the topic is being imported"

// finishImport finishes the import of the topic with this first partition.
func finishImport(t *testing.T, c *client.Client, p *client.Partition) error {
	return c.FinishImports(t.Context(), map[string]uint32{p.Topic(): p.Number()})
}

func requireEnd(t *testing.T, p *client.Partition, want uint64) {
	t.Helper()
	end, err := p.EndOffset(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, end)
}

func TestOnlyAdministratorsImport(t *testing.T) {
	t.Parallel()
	c, ctx := servertest.StartSecure(t, 1, false), t.Context()
	require.NoError(t, c.Root.Grant(ctx, "User:writer", api.ACL{Permission: api.PermissionAdmin, Pattern: "mi*"}))
	owner := servertest.Connect(t, c.Led.Address, c.As("writer"))
	p := servertest.BeginImport(t, c.Root, "migrated", nil)
	b := sparse.Batch(p.Number(), 0, 5)

	servertest.RequireCode(t, wire.CodeForbidden, owner.BeginImport(ctx, "mirror", "source", 1, nil))
	servertest.RequireCode(t, wire.CodeForbidden, owner.Import(ctx, b))
	servertest.RequireCode(t, wire.CodeForbidden, finishImport(t, owner, p))
	servertest.RequireCode(t, wire.CodeForbidden, owner.AbortImports(ctx, map[string]uint32{"migrated": 0}))
	requireEnd(t, p, 0)

	require.NoError(t, c.Root.Import(ctx, b))
	servertest.RequireCode(t, wire.CodeOffsetMismatch, c.Root.Import(ctx, b))
	for _, topic := range []string{"default", "mine", wire.UsersTopic} {
		require.Error(t, c.Root.Import(ctx, sparse.Batch(c.Partitions[topic], 1, 5)), topic)
		require.Error(t, c.Root.FinishImports(ctx, map[string]uint32{topic: c.Partitions[topic]}), topic)
		require.Error(t, c.Root.AbortImports(ctx, map[string]uint32{topic: 0}), topic)
	}
	require.Error(t, c.Root.BeginImport(ctx, wire.OffsetsTopic, "source", 1, nil))
	servertest.RequireCode(t, wire.CodeTopicExists, c.Root.BeginImport(ctx, "mine", "source", 1, nil))
	servertest.RequireCode(t, wire.CodeInvalidTopic, c.Root.BeginImport(ctx, "other", "", 1, nil))

	for range 2 {
		require.NoError(t, finishImport(t, c.Root, p))
	}
	servertest.RequireCode(t, wire.CodeInvalidTopic, c.Root.Import(ctx, sparse.Batch(p.Number(), 6, 7)))
	servertest.RequireCode(t, wire.CodeInvalidTopic, c.Root.AbortImports(ctx, map[string]uint32{"migrated": 0}))
	requireEnd(t, p, 6)

	servertest.BeginImport(t, c.Root, "aborted", nil)
	require.NoError(t, c.Root.AbortImports(ctx, map[string]uint32{"aborted": 0}))
	_, err := c.Root.Topic(ctx, "aborted")
	require.ErrorIs(t, err, client.ErrUnknownTopic)
}

func TestSizeAfterTrim(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	c := servertest.Connect(t, addr, client.Options{})
	p := servertest.BeginImport(t, c, "orders", nil)
	first, second := sparse.Batch(p.Number(), 0, 0, 1), sparse.Batch(p.Number(), 2, 10, 11)
	require.NoError(t, c.Import(t.Context(), first, second))
	caller := s.Broker.System()
	inventory, err := s.Admin.Topics.Inventory(&caller, api.PermissionDescribe)
	require.NoError(t, err)
	topic, _ := inventory.Topic("orders")
	for _, step := range []struct{ before, bytes int }{
		{1, len(first.Body) + len(second.Body)}, {5, len(second.Body)}, {11, len(second.Body)}, {12, 0},
	} {
		_, err := p.Trim(t.Context(), uint64(step.before))
		require.NoError(t, err)
		bytes, err := inventory.Size(topic, 0)
		require.NoError(t, err)
		require.EqualValues(t, step.bytes, bytes, "from offset %d on", step.before)
	}
}

func TestFinishRefusesLaterCopy(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c := servertest.Connect(t, addr, client.Options{})
	compared := servertest.BeginImport(t, c, "orders", nil)
	require.NoError(t, c.AbortImports(t.Context(), map[string]uint32{"orders": 0}))
	partial := servertest.BeginImport(t, c, "orders", nil)
	require.ErrorIs(t, finishImport(t, c, compared), client.ErrUnknownTopic)
	require.NoError(t, c.Import(t.Context(), sparse.Batch(partial.Number(), 0, 5)))
}

func TestImportingTopicRefusesOtherAppends(t *testing.T) {
	t.Parallel()
	cluster, ctx := servertest.StartCluster(t, 3), t.Context()
	led := cluster.Leader()
	c := servertest.Connect(t, led.Address, client.Options{})
	p := servertest.BeginImport(t, c, "orders", nil)
	require.NoError(t, c.Import(ctx, sparse.Batch(p.Number(), 0, 9)))
	require.NoError(t, c.CreateTopics(ctx, 1, "jobs"))
	jobs, err := c.Topic(ctx, "jobs")
	require.NoError(t, err)
	one := client.Batch{
		Body:     servertest.Encoded(batch.CodecNone, "v").Body,
		Checksum: servertest.Encoded(batch.CodecNone, "v").Checksum,
	}
	a := servertest.NewAPI(t, led.Address)
	a.Put("jobs", 0, "job")
	receipt := a.Receive("jobs", 1, "0s")[0].Receipt

	post := func(n *servertest.Node, path, body string) func() error {
		return func() error {
			if status, response := servertest.NewAPI(t, n.Address).Call("POST "+path, body); status != http.StatusOK {
				require.Equal(t, http.StatusUnprocessableEntity, status, response)
				return fmt.Errorf("%s", response)
			}
			return nil
		}
	}
	produce := func(k *kgo.Client) error {
		err := k.ProduceSync(ctx, &kgo.Record{Value: []byte("v")}).FirstErr()
		if err != nil {
			require.ErrorIs(t, err, kerr.PolicyViolation)
			return errImportingOf(t, led.Address)
		}
		return nil
	}
	transact := func(opts ...kgo.Opt) func() error {
		return func() error {
			k := servertest.KafkaClient(t, led.Address, append(opts, kgo.TransactionalID(fmt.Sprint(len(opts))))...)
			require.NoError(t, k.BeginTransaction())
			err := produce(k)
			require.NoError(t, k.EndTransaction(ctx, kgo.TransactionEndTry(err == nil)))
			return err
		}
	}
	const appends = `"appends":[{"topic":"orders","records":[{"value":"v"}]}]`
	paths := map[string]func() error{
		"record": func() error { _, err := p.Append(ctx, nil, []byte("v")); return err },
		"batch":  func() error { _, err := p.AppendBatch(ctx, one); return err },
		"atomic": func() error {
			_, err := c.AppendAtomic(ctx, client.PartitionBatch{Partition: jobs.Partitions()[0], Batch: one},
				client.PartitionBatch{Partition: p, Batch: one})
			return err
		},
		"Kafka": func() error {
			return produce(servertest.KafkaClient(t, led.Address, kgo.DisableIdempotentWrite()))
		},
		"Kafka, idempotent": func() error { return produce(servertest.KafkaClient(t, led.Address)) },
		"transaction":       transact(),
		"transaction by id": transact(kgo.MaxVersions(nil)),
		"HTTP":              post(led, "/v1/topics/orders/records", `{"records":[{"value":"v"}]}`),
		"HTTP, forwarded": post(cluster.Followers(led)[0], "/v1/topics/orders/records",
			`{"records":[{"value":"v"}]}`),
		"HTTP, several":      post(cluster.Followers(led)[1], "/v1/append", "{"+appends+"}"),
		"HTTP, job's result": post(led, "/v1/queues/g/acknowledge", fmt.Sprintf(`{"accept":[%q],%s}`, receipt, appends)),
	}
	for name, path := range paths {
		require.ErrorContains(t, path(), beingImported, name)
	}
	requireEnd(t, p, 10)
	requireEnd(t, jobs.Partitions()[0], 1)

	require.NoError(t, finishImport(t, c, p))
	for name, path := range paths {
		require.NoError(t, path(), name)
	}
	require.Len(t, a.Page("/v1/topics/orders/records?offset=10").Records, len(paths))
}

// errImportingOf returns the message with which Kafka's protocol refuses a batch for the topic orders. franz-go shows
// only the code.
func errImportingOf(t *testing.T, addr string) error {
	a := servertest.AskKafka[*kmsg.ProduceResponse](t, servertest.Dial(t, addr),
		servertest.ProduceRequest("orders", servertest.Encoded(batch.CodecNone, "v").Body))
	return fmt.Errorf("%s", *a.Topics[0].Partitions[0].ErrorMessage)
}

func TestDeadLettersWaitForTheImport(t *testing.T) {
	t.Parallel()
	addr, s, _ := servertest.Start(t, storage.Options{})
	c, a, k := servertest.Connect(t, addr, client.Options{}), servertest.NewAPI(t, addr),
		servertest.KafkaClient(t, addr)
	p := servertest.BeginImport(t, c, "dead", nil)
	servertest.CreateTopics(t, k, nil, "jobs")
	require.NoError(t, servertest.ConfigureGroup(t, k, "errors.deadletterqueue.topic.name=dead",
		"errors.deadletterqueue.copy.record.enable=true"))
	a.Put("jobs", 0, "job")
	a.Settle(http.StatusOK, "reject", "", a.Receive("jobs", 1, "0s")...)
	require.Equal(t, map[string]int{"g": 1}, s.Groups.UnwrittenDeadLetters())
	require.NoError(t, c.Import(t.Context(), sparse.Batch(p.Number(), 0, 4)))
	require.NoError(t, finishImport(t, c, p))
	require.Equal(t, []string{"job"}, a.Page("/v1/topics/dead/records?offset=5&wait=60").Values())
}

func TestImportStateIsVisibleButNoSetting(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c, a, ctx := servertest.Connect(t, addr, client.Options{}), servertest.NewAPI(t, addr), t.Context()
	p := servertest.BeginImport(t, c, "orders", client.Settings{"retention.ms": "60000"})
	require.NoError(t, c.BeginImport(ctx, "wide", "cluster/orders", 3, nil))
	require.NoError(t, c.CreateTopics(ctx, 1, "plain"))
	settings := func(topic string) (names []string) {
		r := kmsg.NewPtrDescribeConfigsRequest()
		r.Resources = []kmsg.DescribeConfigsRequestResource{{
			ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: topic,
		}}
		for _, s := range servertest.AskKafka[*kmsg.DescribeConfigsResponse](t, servertest.Dial(t,
			addr), r).Resources[0].Configs {
			names = append(names, s.Name)
		}
		for _, s := range servertest.Decoded[struct{ Settings []struct{ Name string } }](t,
			a.Want(http.StatusOK, "GET /v1/topics/"+topic, "")).Settings {
			names = append(names, s.Name)
		}
		return names
	}
	check := func(importing bool, count int) {
		t.Helper()
		replace := kmsg.NewPtrAlterConfigsRequest()
		replace.Resources = []kmsg.AlterConfigsRequestResource{{
			ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "orders",
		}}
		require.Zero(t, servertest.AskKafka[*kmsg.AlterConfigsResponse](t, servertest.Dial(t,
			addr), replace).Resources[0].ErrorCode)
		require.NoError(t, c.AlterTopics(ctx, client.Settings{"retention.ms": ""}, "orders"))
		for _, name := range []string{"the source of the import", "the end of the import"} {
			servertest.RequireCode(t, wire.CodeInvalidTopic, c.AlterTopics(ctx, client.Settings{name: "1"}, "orders"))
		}
		found := servertest.NewPeer(t, addr).
			Topics(api.TopicLookup{Usage: true, Names: []string{"orders", "plain"}}).Topics
		require.Equal(t, "cluster/orders", found[0].Source)
		require.Equal(t, importing, found[0].Importing)
		require.Equal(t, found[1].Settings, found[0].Settings)
		require.Equal(t, settings("plain"), settings("orders"))

		type state struct{ Importing bool }
		require.Equal(t, state{importing},
			servertest.Decoded[state](t, a.Want(http.StatusOK, "GET /v1/topics/orders", "")))
		require.Equal(t, []state{{importing}},
			servertest.Decoded[struct{ Topics []state }](t,
				a.Want(http.StatusOK, "GET /v1/topics?search=orders", "")).Topics)
		servertest.AwaitHTTP(t, "http://"+addr+"/metrics", http.StatusOK,
			fmt.Sprintf("\nzue_topics_importing %d\n", count))
	}
	check(true, 2)
	require.NoError(t, c.SetPartitions(ctx, "orders", 2))
	check(true, 2)
	require.Contains(t, a.Want(http.StatusUnprocessableEntity, "POST /v1/topics/orders/records",
		`{"records":[{"partition":1,"value":"v"}]}`), beingImported)
	require.NoError(t, finishImport(t, c, p))
	check(false, 1)
	require.NoError(t, c.AbortImports(ctx, map[string]uint32{"wide": 0}))
	check(false, 0)
}

// The import has gaps at its start, inside batches, between them, and at its end.
func TestReadersSkipImportedGaps(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c, a := servertest.Connect(t, addr, client.Options{}), servertest.NewAPI(t, addr)
	ctx, cancel := context.WithTimeout(t.Context(), 3*servertest.Patience)
	defer cancel()
	p := servertest.BeginImport(t, c, "orders", nil)
	batches, offsets, end := sparse.Import(p.Number())
	require.NoError(t, c.Import(ctx, batches...))
	var want []string
	for _, offset := range offsets {
		want = append(want, strconv.FormatUint(offset, 10))
	}
	last := offsets[len(offsets)-1]

	for _, level := range []int8{0, 1} {
		t.Run(fmt.Sprint("Kafka fetch at isolation level ", level), func(t *testing.T) {
			conn := servertest.Dial(t, addr)
			for _, from := range []uint64{0, offsets[0], offsets[0] + 1, offsets[2] + 1, last + 1, end - 1} {
				var got []uint64
				for at := int64(from); at < int64(end); {
					r := servertest.IdleFetch(0)
					r.IsolationLevel, r.MaxBytes, r.Topics[0].Topic, r.Topics[0].Partitions[0].FetchOffset = level, 1<<20, "orders", at
					r.Topics[0].Partitions[0].PartitionMaxBytes = 1 + int32(from%2)<<20
					in := &servertest.AskKafka[*kmsg.FetchResponse](t, conn, r).Topics[0].Partitions[0]
					require.EqualValues(t, []int64{int64(end), int64(end)},
						[]int64{in.HighWatermark, in.LastStableOffset})
					fetched, next := kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{Offset: at}, in,
						kgo.DefaultDecompressor(), nil)
					require.NoError(t, fetched.Err)
					require.Greater(t, next, at, "the consumer's position must advance")
					require.LessOrEqual(t, next, int64(end))
					for _, rec := range fetched.Records {
						require.Equal(t, strconv.FormatInt(rec.Offset, 10), string(rec.Value))
						got = append(got, uint64(rec.Offset))
					}
					at = next
				}
				first, _ := slices.BinarySearch(offsets, from)
				require.Equal(t, fmt.Sprint(offsets[first:]), fmt.Sprint(got), "from %d", from)
			}
		})
	}
	t.Run("search by time", func(t *testing.T) {
		list := func(timestamp int64) int64 {
			r, in := kmsg.NewPtrListOffsetsRequest(), kmsg.NewListOffsetsRequestTopicPartition()
			in.Timestamp = timestamp
			r.Topics = []kmsg.ListOffsetsRequestTopic{{
				Topic: "orders", Partitions: []kmsg.ListOffsetsRequestTopicPartition{in},
			}}
			out := servertest.AskKafka[*kmsg.ListOffsetsResponse](t, servertest.Dial(t,
				addr), r).Topics[0].Partitions[0]
			require.Zero(t, out.ErrorCode)
			return out.Offset
		}
		require.Equal(t, []int64{int64(end), 0, int64(last), int64(offsets[0]), -1},
			[]int64{list(-1), list(-2), list(-3), list(0), list(sparse.Time(last) + 1)})
		for _, offset := range offsets {
			require.EqualValues(t, offset, list(sparse.Time(offset)))
			got, err := p.OffsetForTime(ctx, time.UnixMilli(sparse.Time(offset)))
			require.NoError(t, err)
			require.Equal(t, offset, got)
		}
	})
	t.Run("native", func(t *testing.T) {
		logEnd, err := c.Log().EndOffset(ctx)
		require.NoError(t, err)
		to := client.TailOptions{To: []uint64{end}}
		for name, tail := range map[string]*client.Tail{
			"partition":   p.Tail(0, to),
			"small steps": p.Tail(1, client.TailOptions{To: to.To, MaxBytes: 1}),
			"in order":    c.TailInOrder([]client.Position{{Partition: p}}, to),
			"whole log":   c.Log().Tail(0, client.TailOptions{To: []uint64{logEnd}}),
		} {
			var got []uint64
			for tail.Next(ctx) {
				got = append(got, tail.Record().Offset)
			}
			require.NoError(t, tail.Err(), name)
			require.NoError(t, tail.Close())
			require.Equal(t, offsets, got, name)
		}
		for i, offset := range offsets {
			r, err := p.Read(ctx, offset)
			require.NoError(t, err)
			require.Equal(t, want[i], string(r.Value))
		}
		for _, offset := range []uint64{0, offsets[0] - 1, offsets[0] + 1, offsets[2] + 1, last + 1, end - 1} {
			_, err := p.Read(ctx, offset)
			servertest.RequireCode(t, wire.CodeRecordNotFound, err)
		}
		for offset := range logEnd {
			require.Nil(t, servertest.NewPeer(t, addr).FetchSeveral(wire.FetchRequest{
				MaxBytes: 1, Partitions: []wire.FetchPartition{{Partition: wire.WholeLog, Offset: offset}},
			})[0].Error)
		}
	})
	t.Run("HTTP", func(t *testing.T) {
		for _, limit := range []int{1, 2, 100} {
			for order, want := range map[string][]string{
				"oldest": want, "newest": servertest.Reversed(slices.Clone(want)),
			} {
				path := fmt.Sprintf("/v1/topics/orders/records?order=%s&limit=%d", order, limit)
				page := a.Page(path)
				got := page.Values()
				for n := 0; page.Remaining > 0; n++ {
					require.Less(t, n, 100, "%s never ends", path)
					page = a.Page(path + "&cursor=" + page.Cursor)
					got = append(got, page.Values()...)
				}
				require.Equal(t, want, got, path)
			}
		}
		require.Equal(t, want[1:], a.Page(fmt.Sprint("/v1/topics/orders/records?offset=", offsets[0]+1)).Values())
		require.Equal(t, want[:1],
			a.Page(fmt.Sprint("/v1/topics/orders/records?order=newest&offset=", offsets[1])).Values())
		require.Empty(t, a.Page(fmt.Sprint("/v1/topics/orders/records?offset=", last+1)).Values())
		began := a.Page("/v1/records?topics=default,orders&limit=1").StartCursor
		require.Equal(t, want,
			servertest.Pages([]*servertest.API{a}, rand.New(rand.NewPCG(1, 1)),
				"/v1/records?topics=default,orders", began))
	})
	t.Run("Kafka's share group", func(t *testing.T) {
		reset := &kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
			ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "shared",
			Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{{
				Name: "share.auto.offset.reset", Value: new("earliest"),
			}},
		}}}
		require.Zero(t, servertest.AskKafka[*kmsg.IncrementalAlterConfigsResponse](t, servertest.Dial(t,
			addr), reset).Resources[0].ErrorCode)
		k := servertest.KafkaClient(t, addr, kgo.MaxVersions(nil), kgo.ShareGroup("shared"),
			kgo.ConsumeTopics("orders"))
		var got []string
		for len(got) < len(want) {
			fetches := k.PollFetches(ctx)
			require.NoError(t, fetches.Err())
			fetches.EachRecord(func(r *kgo.Record) { got = append(got, string(r.Value)) })
		}
		require.Equal(t, want, got)
	})
	t.Run("queue over HTTP", func(t *testing.T) {
		var got []string
		for len(got) < len(want) {
			jobs := a.Receive("orders", 2, "5s")
			require.NotEmpty(t, jobs, "after %v", got)
			for _, j := range jobs {
				got = append(got, servertest.Page{Records: []servertest.Record{j.Record}}.Values()...)
			}
			a.Settle(http.StatusOK, "accept", "", jobs...)
		}
		require.Equal(t, want, got)
		require.Empty(t, a.Receive("orders", 2, "0s"))
		require.NoError(t, finishImport(t, c, p))
		a.Put("orders", 0, "new")
		require.Equal(t, []string{"new#1"}, servertest.ShownJobs(a.Receive("orders", 2, "5s")))
	})
}

// The producer ids of the source mean nothing here, even if they equal one of this cluster.
func TestImportDropsProducers(t *testing.T) {
	t.Parallel()
	addr, _, _ := servertest.Start(t, storage.Options{})
	c, id := servertest.Connect(t, addr, client.Options{}), servertest.NewPeer(t, addr).Producer()
	p := servertest.BeginImport(t, c, "orders", nil)
	body := servertest.ProducedBy(t, id, 0)
	batch.MarkTransactional(body)
	require.NoError(t, c.Import(t.Context(), servertest.ImportBatch(p, 3, body)))
	requireEnd(t, p, 4) // no transaction holds it back
	require.NoError(t, finishImport(t, c, p))
	offsets, errs := servertest.ProduceResults(t, servertest.KafkaClient(t, addr),
		servertest.ProduceRequest("orders", servertest.ProducedBy(t, id, 0)))
	require.Equal(t, []error{nil}, errs)
	require.Equal(t, []int64{4}, offsets)
}

func TestInvalidImportAppendsNothing(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	m := servertest.StartSingle(t, harness.Listen(t).(*net.TCPListener), "d",
		storage.Options{FS: mem, SegmentBytes: storage.MinSegmentBytes})
	defer func() { require.NoError(t, m.Stop(context.Background())) }()
	c, ctx := servertest.Connect(t, m.Addr().String(), client.Options{NoRetry: true}), t.Context()
	other := servertest.BeginImport(t, c, "other", nil)
	p := servertest.BeginImport(t, c, "orders", client.Settings{
		"cleanup.policy": "compact", "max.message.bytes": "100", "message.timestamp.before.max.ms": "1",
	})
	valid := sparse.Batch(other.Number(), 0, 1)
	changed := func(change func(body []byte)) wire.ImportBatch {
		body := servertest.Encoded(batch.CodecNone, "a", "b").Body
		change(body)
		return servertest.ImportBatch(p, 7, body)
	}
	const lastDelta, count = 2, 36 // positions in a body
	set := func(at int, n int32) wire.ImportBatch {
		return changed(func(body []byte) { binary.BigEndian.PutUint32(body[at:], uint32(n)) })
	}
	emptyWith := func(at int, n int32) wire.ImportBatch {
		body := batch.Empty()
		binary.BigEndian.PutUint32(body[at:], uint32(n))
		return servertest.ImportBatch(p, 7, body)
	}
	badSum := set(count, 2)
	badSum.Checksum++
	for name, b := range map[string]wire.ImportBatch{
		"checksum":                     badSum,
		"no body":                      servertest.ImportBatch(p, 7, nil),
		"short header":                 servertest.ImportBatch(p, 7, batch.Empty()[:batch.HeaderSize-1]),
		"control batch":                changed(batch.MarkControl),
		"missing record":               set(count, 3),
		"records in an empty batch":    set(count, 0),
		"negative count":               set(count, -1),
		"record after the last offset": set(lastDelta, 0),
		"negative last offset":         set(lastDelta, -1),
		"empty with two offsets":       emptyWith(lastDelta, 1),
		"empty without offsets":        emptyWith(lastDelta, -1),
		"empty with a negative count":  emptyWith(count, -1),
		"offset above the limit":       servertest.ImportBatch(p, catalog.MaxImportOffset+1, batch.Empty()),
		"greatest offset":              servertest.ImportBatch(p, 1<<64-1, batch.Empty()),
	} {
		err := c.Import(ctx, valid, b)
		require.ErrorIs(t, err, client.ErrNotApplied, name)
		servertest.RequireCode(t, wire.CodeInvalidMessage, err)
	}
	require.ErrorContains(t, c.Import(ctx, valid, badSum), "offset 7 of orders/0: ")

	// The offsets of one entry must fit into 31 bits.
	widest := set(lastDelta, math.MaxInt32-1)
	for _, b := range []wire.ImportBatch{widest, set(lastDelta, math.MaxInt32)} {
		require.ErrorIs(t, c.Import(ctx, valid, b), client.ErrNotApplied)
	}

	mem.Inject(func(op vfs.Op, _ string) error {
		if op == vfs.OpAllocate {
			return syscall.ENOSPC
		}
		return nil
	})
	large := servertest.ImportBatch(p, catalog.MaxImportOffset,
		servertest.Encoded(batch.CodecNone, string(make([]byte, 3*storage.MinSegmentBytes))).Body)
	servertest.RequireCode(t, wire.CodeLogFull, c.Import(ctx, valid, large))
	mem.Inject(nil)
	requireEnd(t, other, 0)
	requireEnd(t, p, 0)

	// The record is old, large and has no key, but the rules of the topic do not apply.
	require.NoError(t, c.Import(ctx, valid, large))
	requireEnd(t, p, catalog.MaxImportOffset+1)
	widest.Partition, widest.EndOffset = other.Number(), 2
	require.NoError(t, c.Import(ctx, widest))
	requireEnd(t, other, 7+math.MaxInt32)
}
