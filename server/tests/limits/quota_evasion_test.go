package limits_test

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/servertest"
	"github.com/zue-log/zue/storage/batch"
)

// commitOffsets commits offsets with 4,000 bytes of metadata each for the first partitions of the topic "mine".
func commitOffsets(t *testing.T, conn net.Conn, partitions int32) error {
	topic := kmsg.OffsetCommitRequestTopic{Topic: "mine"}
	for i := range partitions {
		topic.Partitions = append(topic.Partitions,
			kmsg.OffsetCommitRequestTopicPartition{Partition: i, Metadata: new(greedyValue[:4000])})
	}
	r := &kmsg.OffsetCommitRequest{Group: "g", Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{topic}}
	return kerr.ErrorForCode(
		servertest.AskKafka[*kmsg.OffsetCommitResponse](t, conn, r).Topics[0].Partitions[0].ErrorCode)
}

func TestQuotaCoversGroupState(t *testing.T) {
	t.Parallel()
	var tight atomic.Bool
	c := servertest.StartSecure(t, 1, false, func(o *broker.Options) { o.DiskTight = tight.Load })
	c.ConnectAs(c.Led, "root").Change(api.TopicChange{Op: api.GrowTopic, Name: "mine", Partitions: 20})
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "*"}, api.ProducerByteRate, 1)
	root, reader := c.RawKafka("root"), c.RawKafka("reader")
	tight.Store(true)
	require.ErrorIs(t, commitOffsets(t, reader, 20), kerr.CoordinatorNotAvailable)
	require.NoError(t, commitOffsets(t, reader, 1))
	require.NoError(t, commitOffsets(t, root, 20))
	servertest.NewAPI(t, c.Led.Address).As("root").Want(http.StatusTooManyRequests, servertest.AppendToMine,
		servertest.TinyRecord)
	require.NoError(t, commitOffsets(t, root, 1), "a small commit does not wait")
	tight.Store(false)

	servertest.AskKafka[*kmsg.SyncGroupResponse](t, c.RawKafka("writer"), &kmsg.SyncGroupRequest{
		Group: "g", GroupAssignment: []kmsg.SyncGroupRequestGroupAssignment{{MemberAssignment: make([]byte, 1<<16)}},
	})
	servertest.NewAPI(t, c.Led.Address).As("writer").Want(http.StatusTooManyRequests, servertest.AppendToMine,
		servertest.TinyRecord)
}

// The allowance for small commits refills with time, so on a real clock, a slow machine could never use it up.
func TestQuotaCoversLoopsOfSmallCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tight atomic.Bool
		dial, s := servertest.StartInBubble(t, func(o *broker.Options) { o.DiskTight = tight.Load })
		servertest.PeerOn(t, dial()).Create("mine", 7)
		o := servertest.WithKey(t, s.Options.Dir, nil)
		o.Dial = func(context.Context, string) (net.Conn, error) { return dial(), nil }
		admin := servertest.Connect(t, "localhost:1", o)
		// the first user is an administrator
		require.NoError(t, admin.AddUser(t.Context(), "root", servertest.PasswordOf("root")))
		require.NoError(t, admin.AddUser(t.Context(), "reader", servertest.PasswordOf("reader")))
		require.NoError(t, admin.Grant(t.Context(), "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: "mine"}))
		require.NoError(t, admin.Grant(t.Context(), "User:reader", servertest.ReadAllGroups))
		reader := dial()
		servertest.AuthenticateKafka(t, reader, "reader")
		require.NoError(t, commitOffsets(t, reader, 7))

		tight.Store(true)
		var refusal error
		for i := 0; i < 100 && refusal == nil; i++ {
			refusal = commitOffsets(t, reader, 7)
		}
		require.ErrorIs(t, refusal, kerr.CoordinatorNotAvailable, "a loop of small commits must not fill the disk")
		tight.Store(false)
		servertest.SetQuota(t, admin, api.QuotaEntity{User: "reader"}, api.ProducerByteRate, 1)
		for range 4 {
			require.NoError(t, commitOffsets(t, reader, 7), "the allowance refills, even if the rate is in debt for hours")
		}
	})
}

// sendAndClose closes the sending half after a request, and waits until the server has finished with the connection.
func sendAndClose(t *testing.T, conn *net.TCPConn, r kmsg.Request, missingBytes int) {
	var b bytes.Buffer
	servertest.SendKafka(t, &b, r)
	_, err := conn.Write(b.Bytes()[:b.Len()-missingBytes])
	require.NoError(t, err)
	require.NoError(t, conn.CloseWrite())
	_, err = io.Copy(io.Discard, conn)
	require.NotErrorIs(t, err, os.ErrDeadlineExceeded)
}

func TestQuotaChargesTheRecordThatIsRead(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	values := append(make([]string, 1000), greedyValue)
	p := c.ConnectAs(c.Led, "root")
	p.Batch(servertest.Encoded(batch.CodecNone, values...).To(p.Create("a", 1)[0]))
	root := servertest.NewAPI(t, c.Led.Address).As("root")
	root.Want(http.StatusOK, "GET /v1/topics/a/records?offset=1000", "")
	root.Want(http.StatusOK, "GET /v1/topics/a/records?order=newest&limit=1", "")
	require.Regexp(t, `zue_user_read_bytes_total{user="root"} 40\d\d\d\n`, root.Want(http.StatusOK, "GET /metrics", ""))
}

func TestQuotaRefundsAnIncompleteRequest(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "writer"}, api.ProducerByteRate, 1)
	sendAndClose(t, c.RawKafka("writer"), servertest.ProduceRequest("mine", greedyBatch.Body), 10_000)
	servertest.NewAPI(t, c.Led.Address).As("writer").Want(http.StatusOK, servertest.AppendToMine, servertest.TinyRecord)
}

func TestQuotaIsNotSavedUp(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	p := c.ConnectAs(c.Led, "writer")
	p.Send(servertest.SingleRecord{Partition: c.Partitions["theirs"], Value: strings.Repeat(greedyValue, 25)})
	p.Frame() // the refusal
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "writer"}, api.ProducerByteRate, 1)
	p.Batch(greedyBatch.To(c.Partitions["mine"]))
	servertest.NewAPI(t, c.Led.Address).As("writer").Want(http.StatusTooManyRequests, servertest.AppendToMine,
		servertest.TinyRecord)
}

func TestQuotaDropsAbandonedAppends(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux reports a closed connection that has unread bytes")
	}
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	p := c.ConnectAs(c.Led, "root")
	a := p.Create("a", 1)[0]
	send := func(version, acks int16, value string) {
		r := servertest.ProduceRequest("a", servertest.Encoded(batch.CodecNone, value).Body)
		r.Version, r.Acks = version, acks
		sendAndClose(t, c.RawKafka("root"), r, 0)
	}
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "root"}, api.ProducerByteRate, 5*testValueBytes)
	send(9, 0, strings.Repeat(greedyValue, 6))
	send(9, 0, greedyValue)
	send(8, 0, greedyValue)
	send(9, 0, "small")
	send(9, 0, strings.Repeat(greedyValue, 40))
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "root"}, api.ProducerByteRate, 1)
	send(9, -1, greedyValue)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "root"}, api.ProducerByteRate, 0)
	require.EqualValues(t, 5, p.Batch(greedyBatch.To(a)).First)
}

func TestQuotaMeasuresEachPartitionInTurn(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false, func(o *broker.Options) { o.Limits.Timeouts.Measure = 0 })
	p := c.ConnectAs(c.Led, "root")
	last := p.Create("a", 2)[1]
	p.Batch(servertest.Encoded(batch.CodecNone, make([]string, 1000)...).To(last))
	p.Batch(greedyBatch.To(last))
	p.Trim("a", 1, 1000)
	for i := range int64(4) { // each change of the quota makes the next append measure one partition
		servertest.SetQuota(t, c.Root, api.QuotaEntity{Prefix: "a"}, api.StoredBytes, testValueBytes-i)
		status, _ := servertest.NewAPI(t, c.Led.Address).As("root").Call("POST /v1/topics/a/records",
			servertest.TinyRecord)
		require.True(t, i == 0 || status == http.StatusInsufficientStorage, "measurement %d", i)
	}
}

func TestQuotaWaitPostponesTokenExpiry(t *testing.T) {
	servertest.InSSOBubble(t, func(t *testing.T, b *servertest.SSOBubble) {
		admin := servertest.Connect(t, "localhost:1", b.Over(servertest.WithToken(b.Token(time.Hour, nil))))
		servertest.SetQuota(t, admin, api.QuotaEntity{User: "*"}, api.ProducerByteRate, testValueBytes/8)
		g := &greedyClient{t: t, conn: b.Dial(), throttled: new(atomic.Int64)}
		require.Zero(t, servertest.SASLBearer(t, g.conn, b.Token(servertest.ShortLifetime, nil)).ErrorCode)
		for range 4 {
			g.produce()
		}
		require.Zero(t, servertest.SASLBearer(t, g.conn, b.Token(servertest.ShortLifetime, nil)).ErrorCode)

		// The grace is limited, and the server's hang-up ends even a request with acks=0.
		servertest.SetQuota(t, admin, api.QuotaEntity{User: "*"}, api.ProducerByteRate, 1)
		r := servertest.ProduceRequest("default", servertest.Encoded(batch.CodecNone, "late").Body)
		r.Version, r.Acks = 9, 0
		servertest.SendKafka(t, g.conn, r)
		time.Sleep(70 * time.Second)
		servertest.RequireSilentEnd(t, g.conn)
		servertest.SetQuota(t, admin, api.QuotaEntity{User: "*"}, api.ProducerByteRate, 0)
		time.Sleep(2 * time.Second)
		offset, err := admin.Append(t.Context(), nil, nil)
		require.NoError(t, err)
		require.EqualValues(t, 4, offset)
	})
}

func TestQuotaCoversDeadLetters(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	root := servertest.NewAPI(t, c.Led.Address).As("root")
	require.NoError(t, servertest.ConfigureGroup(t, c.Kafka("root"), "errors.deadletterqueue.topic.name=mine"))
	root.Want(http.StatusOK, "POST /v1/topics/theirs/records", servertest.TinyRecord)
	servertest.SetQuota(t, c.Root, api.QuotaEntity{User: "root"}, api.ProducerByteRate, 1)
	for pending := range 2 {
		root.Settle(http.StatusOK, "reject", "", root.Receive("theirs", 1, "0")...)
		require.Equal(t, pending, c.Led.Instance().Groups.UnwrittenDeadLetters()["g"])
	}
}

// The headers and index rows of a tiny batch take more disk space than the batch itself.
func TestQuotaCountsTheOverheadOfBatches(t *testing.T) {
	t.Parallel()
	c := servertest.StartSecure(t, 1, false)
	root := servertest.NewAPI(t, c.Led.Address).As("root")
	c.ConnectAs(c.Led, "root").Create("a", 1)
	const batchBytes = 48 + 128
	accepted := 0
	for i := range int64(2) { // the second quota replaces the running total with a measurement
		servertest.SetQuota(t, c.Root, api.QuotaEntity{Prefix: "a"}, api.StoredBytes, 10*batchBytes-i)
		for range 30 {
			if status, _ := root.Call("POST /v1/topics/a/records", servertest.TinyRecord); status == http.StatusOK {
				accepted++
			}
		}
	}
	require.Equal(t, 10, accepted)
	require.EqualValues(t, 50, c.Led.Instance().Admin.Monitor.Usage(1).RefusedBatches)
	require.Contains(t, root.Want(http.StatusOK, "GET /v1/quotas", ""), `"used":1760`)
}
