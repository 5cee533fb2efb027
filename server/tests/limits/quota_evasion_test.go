package server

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
	"github.com/zue-log/zue/storage/batch"
)

const (
	appendToMine = "POST /v1/topics/mine/records"
	tinyRecord   = `{"records":[{"value":"v"}]}`
)

// commitOffsets commits offsets with 4,000 bytes of metadata each for the first partitions of the topic "mine".
func commitOffsets(t *testing.T, conn net.Conn, partitions int32) error {
	topic := kmsg.OffsetCommitRequestTopic{Topic: "mine"}
	for i := range partitions {
		topic.Partitions = append(topic.Partitions,
			kmsg.OffsetCommitRequestTopicPartition{Partition: i, Metadata: new(greedyValue[:4000])})
	}
	r := &kmsg.OffsetCommitRequest{Group: "g", Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{topic}}
	return kerr.ErrorForCode(askKafka[*kmsg.OffsetCommitResponse](t, conn, r).Topics[0].Partitions[0].ErrorCode)
}

func TestQuotaCoversGroupState(t *testing.T) {
	t.Parallel()
	var tight atomic.Bool
	c := startSecure(t, 1, false, func(o *broker.Options) { o.DiskTight = tight.Load })
	c.connectAs(c.led, "root").change(api.TopicChange{Op: api.GrowTopic, Name: "mine", Partitions: 20})
	setQuota(t, c.root, api.QuotaEntity{User: "*"}, api.ProducerByteRate, 1)
	root, reader := c.rawKafka("root"), c.rawKafka("reader")
	tight.Store(true)
	require.ErrorIs(t, commitOffsets(t, reader, 20), kerr.CoordinatorNotAvailable)
	require.NoError(t, commitOffsets(t, reader, 1))
	require.NoError(t, commitOffsets(t, root, 20))
	newAPI(t, c.led.addr).as("root").want(http.StatusTooManyRequests, appendToMine, tinyRecord)
	require.NoError(t, commitOffsets(t, root, 1), "a small commit does not wait")
	tight.Store(false)

	askKafka[*kmsg.SyncGroupResponse](t, c.rawKafka("writer"), &kmsg.SyncGroupRequest{
		Group: "g", GroupAssignment: []kmsg.SyncGroupRequestGroupAssignment{{MemberAssignment: make([]byte, 1<<16)}},
	})
	newAPI(t, c.led.addr).as("writer").want(http.StatusTooManyRequests, appendToMine, tinyRecord)
}

// The allowance for small commits refills with time, so on a real clock, a slow machine could never use it up.
func TestQuotaCoversLoopsOfSmallCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tight atomic.Bool
		dial, s := startInBubble(t, func(o *broker.Options) { o.DiskTight = tight.Load })
		peerOn(t, dial()).create("mine", 7)
		o := withKey(t, s.member.opts.Dir, nil)
		o.Dial = func(context.Context, string) (net.Conn, error) { return dial(), nil }
		admin := connect(t, "localhost:1", o)
		require.NoError(t, admin.AddUser(t.Context(), "root", passwordOf("root"))) // the first user is an administrator
		require.NoError(t, admin.AddUser(t.Context(), "reader", passwordOf("reader")))
		require.NoError(t, admin.Grant(t.Context(), "User:reader", api.ACL{Permission: api.PermissionRead, Pattern: "mine"}))
		require.NoError(t, admin.Grant(t.Context(), "User:reader", readAllGroups))
		reader := dial()
		authenticateKafka(t, reader, "reader")
		require.NoError(t, commitOffsets(t, reader, 7))

		tight.Store(true)
		var refusal error
		for i := 0; i < 100 && refusal == nil; i++ {
			refusal = commitOffsets(t, reader, 7)
		}
		require.ErrorIs(t, refusal, kerr.CoordinatorNotAvailable, "a loop of small commits must not fill the disk")
		tight.Store(false)
		setQuota(t, admin, api.QuotaEntity{User: "reader"}, api.ProducerByteRate, 1)
		for range 4 {
			require.NoError(t, commitOffsets(t, reader, 7), "the allowance refills, even if the rate is in debt for hours")
		}
	})
}

// rawKafka returns an authenticated connection to the leader.
func (c *secureCluster) rawKafka(user string) *net.TCPConn {
	conn, err := net.Dial("tcp", c.led.addr)
	require.NoError(c.t, err)
	c.t.Cleanup(func() { _ = conn.Close() })
	authenticateKafka(c.t, conn, user)
	return conn.(*net.TCPConn)
}

// sendAndClose closes the sending half after a request, and waits until the server has finished with the connection.
func sendAndClose(t *testing.T, conn *net.TCPConn, r kmsg.Request, missingBytes int) {
	var b bytes.Buffer
	sendKafka(t, &b, r)
	_, err := conn.Write(b.Bytes()[:b.Len()-missingBytes])
	require.NoError(t, err)
	require.NoError(t, conn.CloseWrite())
	_, err = io.Copy(io.Discard, conn)
	require.NotErrorIs(t, err, os.ErrDeadlineExceeded)
}

func TestQuotaChargesTheRecordThatIsRead(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	values := append(make([]string, 1000), greedyValue)
	p := c.connectAs(c.led, "root")
	p.batch(encoded(batch.CodecNone, values...).to(p.create("a", 1)[0]))
	root := newAPI(t, c.led.addr).as("root")
	root.want(http.StatusOK, "GET /v1/topics/a/records?offset=1000", "")
	root.want(http.StatusOK, "GET /v1/topics/a/records?order=newest&limit=1", "")
	require.Regexp(t, `zue_user_read_bytes_total{user="root"} 40\d\d\d\n`, root.want(http.StatusOK, "GET /metrics", ""))
}

func TestQuotaRefundsAnIncompleteRequest(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	setQuota(t, c.root, api.QuotaEntity{User: "writer"}, api.ProducerByteRate, 1)
	sendAndClose(t, c.rawKafka("writer"), produceRequest("mine", greedyBatch.Body), 10_000)
	newAPI(t, c.led.addr).as("writer").want(http.StatusOK, appendToMine, tinyRecord)
}

func TestQuotaIsNotSavedUp(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	p := c.connectAs(c.led, "writer")
	p.send(singleRecord{partition: c.partitions["theirs"], value: strings.Repeat(greedyValue, 25)})
	p.frame() // the refusal
	setQuota(t, c.root, api.QuotaEntity{User: "writer"}, api.ProducerByteRate, 1)
	p.batch(greedyBatch.to(c.partitions["mine"]))
	newAPI(t, c.led.addr).as("writer").want(http.StatusTooManyRequests, appendToMine, tinyRecord)
}

func TestQuotaDropsAbandonedAppends(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux reports a closed connection that has unread bytes")
	}
	t.Parallel()
	c := startSecure(t, 1, false)
	p := c.connectAs(c.led, "root")
	a := p.create("a", 1)[0]
	send := func(version, acks int16, value string) {
		r := produceRequest("a", encoded(batch.CodecNone, value).Body)
		r.Version, r.Acks = version, acks
		sendAndClose(t, c.rawKafka("root"), r, 0)
	}
	setQuota(t, c.root, api.QuotaEntity{User: "root"}, api.ProducerByteRate, 5*testValueBytes)
	send(9, 0, strings.Repeat(greedyValue, 6))
	send(9, 0, greedyValue)
	send(8, 0, greedyValue)
	send(9, 0, "small")
	send(9, 0, strings.Repeat(greedyValue, 40))
	setQuota(t, c.root, api.QuotaEntity{User: "root"}, api.ProducerByteRate, 1)
	send(9, -1, greedyValue)
	setQuota(t, c.root, api.QuotaEntity{User: "root"}, api.ProducerByteRate, 0)
	require.EqualValues(t, 5, p.batch(greedyBatch.to(a)).First)
}

func TestQuotaMeasuresEachPartitionInTurn(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false, func(o *broker.Options) { o.Limits.Timeouts.Measure = 0 })
	p := c.connectAs(c.led, "root")
	last := p.create("a", 2)[1]
	p.batch(encoded(batch.CodecNone, make([]string, 1000)...).to(last))
	p.batch(greedyBatch.to(last))
	p.trim("a", 1, 1000)
	for i := range int64(4) { // each change of the quota makes the next append measure one partition
		setQuota(t, c.root, api.QuotaEntity{Prefix: "a"}, api.StoredBytes, testValueBytes-i)
		status, _ := newAPI(t, c.led.addr).as("root").call("POST /v1/topics/a/records", tinyRecord)
		require.True(t, i == 0 || status == http.StatusInsufficientStorage, "measurement %d", i)
	}
}

func TestQuotaWaitPostponesTokenExpiry(t *testing.T) {
	inSSOBubble(t, func(t *testing.T, b *ssoBubble) {
		admin := connect(t, "localhost:1", b.over(withToken(b.Token(time.Hour, nil))))
		setQuota(t, admin, api.QuotaEntity{User: "*"}, api.ProducerByteRate, testValueBytes/8)
		g := &greedyClient{t: t, conn: b.dial(), throttled: new(atomic.Int64)}
		require.Zero(t, saslBearer(t, g.conn, b.Token(shortLifetime, nil)).ErrorCode)
		for range 4 {
			g.produce()
		}
		require.Zero(t, saslBearer(t, g.conn, b.Token(shortLifetime, nil)).ErrorCode)

		// The grace is limited, and the server's hang-up ends even a request with acks=0.
		setQuota(t, admin, api.QuotaEntity{User: "*"}, api.ProducerByteRate, 1)
		r := produceRequest("default", encoded(batch.CodecNone, "late").Body)
		r.Version, r.Acks = 9, 0
		sendKafka(t, g.conn, r)
		time.Sleep(70 * time.Second)
		requireSilentEnd(t, g.conn)
		setQuota(t, admin, api.QuotaEntity{User: "*"}, api.ProducerByteRate, 0)
		time.Sleep(2 * time.Second)
		offset, err := admin.Append(t.Context(), nil, nil)
		require.NoError(t, err)
		require.EqualValues(t, 4, offset)
	})
}

func TestQuotaCoversDeadLetters(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	root := newAPI(t, c.led.addr).as("root")
	require.NoError(t, configureGroup(t, c.kafka("root"), "errors.deadletterqueue.topic.name=mine"))
	root.want(http.StatusOK, "POST /v1/topics/theirs/records", tinyRecord)
	setQuota(t, c.root, api.QuotaEntity{User: "root"}, api.ProducerByteRate, 1)
	for pending := range 2 {
		root.settle(http.StatusOK, "reject", "", root.receive("theirs", 1, "0")...)
		require.Equal(t, pending, c.led.current.groups.UnwrittenDeadLetters()["g"])
	}
}

// The headers and index rows of a tiny batch take more disk space than the batch itself.
func TestQuotaCountsTheOverheadOfBatches(t *testing.T) {
	t.Parallel()
	c := startSecure(t, 1, false)
	root := newAPI(t, c.led.addr).as("root")
	c.connectAs(c.led, "root").create("a", 1)
	const batchBytes = 48 + 128
	accepted := 0
	for i := range int64(2) { // the second quota replaces the running total with a measurement
		setQuota(t, c.root, api.QuotaEntity{Prefix: "a"}, api.StoredBytes, 10*batchBytes-i)
		for range 30 {
			if status, _ := root.call("POST /v1/topics/a/records", tinyRecord); status == http.StatusOK {
				accepted++
			}
		}
	}
	require.Equal(t, 10, accepted)
	require.EqualValues(t, 50, c.led.current.broker.Usage(1).RefusedBatches)
	require.Contains(t, root.want(http.StatusOK, "GET /v1/quotas", ""), `"used":1760`)
}
