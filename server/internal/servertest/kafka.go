package servertest

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/server/internal/kafka"
)

// lastByName has the last versions with the fields that these tests fill in: the names of topics, and a single group.
var lastByName = map[kmsg.Key]int16{
	kmsg.Produce: 12, kmsg.Fetch: 12, kmsg.OffsetCommit: 9, kmsg.OffsetFetch: 7, kmsg.FindCoordinator: 3,
}

// ByName keeps a client at the versions of lastByName.
func ByName() kgo.Opt {
	versions := kversion.Stable()
	for _, api := range kafka.Versions() {
		versions.SetMaxKeyVersion(api.ApiKey, cmp.Or(lastByName[kmsg.Key(api.ApiKey)], api.MaxVersion))
	}
	return kgo.MaxVersions(versions)
}

// KafkaClient returns a franz-go client that produces to "orders" by default, and closes it when the test ends.
func KafkaClient(t testing.TB, addr string, opts ...kgo.Opt) *kgo.Client {
	t.Helper()
	c, err := kgo.NewClient(append([]kgo.Opt{
		kgo.SeedBrokers(addr), ByName(), kgo.AllowAutoTopicCreation(), kgo.DefaultProduceTopic("orders"),
	}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(c.Close)
	return c
}

// VersionsOf returns the versions of a request that the server supports.
func VersionsOf(r kmsg.Request) kmsg.ApiVersionsResponseApiKey {
	all := kafka.Versions()
	return all[slices.IndexFunc(all, func(v kmsg.ApiVersionsResponseApiKey) bool { return v.ApiKey == r.Key() })]
}

// SendKafka writes a request to a connection.
func SendKafka(t testing.TB, c io.Writer, r kmsg.Request) {
	t.Helper()
	body := binary.BigEndian.AppendUint16(nil, uint16(r.Key()))
	body = append(binary.BigEndian.AppendUint16(body, uint16(r.GetVersion())), 0, 0, 0, 1, 255, 255)
	if r.IsFlexible() {
		body = append(body, 0)
	}
	body = r.AppendTo(body)
	_, err := c.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...))
	require.NoError(t, err)
}

// AskKafka sends a request in its newest version that has names, and returns the response. Unlike a client, it never
// tries again.
func AskKafka[A kmsg.Response](t testing.TB, c net.Conn, r kmsg.Request) A {
	t.Helper()
	require.NoError(t, c.SetDeadline(time.Now().Add(Patience)))
	r.SetVersion(cmp.Or(r.GetVersion(), lastByName[kmsg.Key(r.Key())], VersionsOf(r).MaxVersion))
	SendKafka(t, c, r)
	var size uint32
	require.NoError(t, binary.Read(c, binary.BigEndian, &size))
	b := make([]byte, size)
	_, err := io.ReadFull(c, b)
	require.NoError(t, err)
	a := r.ResponseKind()
	// The header of ApiVersions never has tagged fields, so that any client can read it.
	if b = b[4:]; a.IsFlexible() && a.Key() != kmsg.ApiVersions.Int16() {
		b = b[1:]
	}
	require.NoError(t, a.ReadFrom(b))
	return a.(A)
}

// AuthenticateKafka authenticates a connection as a user, with SCRAM.
func AuthenticateKafka(t testing.TB, conn net.Conn, user string) {
	AskKafka[*kmsg.SASLHandshakeResponse](t, conn, &kmsg.SASLHandshakeRequest{Mechanism: "SCRAM-SHA-256"})
	session, message, err := scram.Auth{User: user, Pass: PasswordOf(user)}.AsSha256Mechanism().
		Authenticate(t.Context(), "")
	for done := false; !done && err == nil; {
		r := &kmsg.SASLAuthenticateRequest{SASLAuthBytes: message}
		done, message, err = session.Challenge(AskKafka[*kmsg.SASLAuthenticateResponse](t, conn, r).SASLAuthBytes)
	}
	require.NoError(t, err)
}

// BeginBearer chooses OAUTHBEARER on a connection, and returns the request that presents a token.
func BeginBearer(t *testing.T, c net.Conn, token string) *kmsg.SASLAuthenticateRequest {
	require.Zero(t,
		AskKafka[*kmsg.SASLHandshakeResponse](t, c, &kmsg.SASLHandshakeRequest{Mechanism: "OAUTHBEARER"}).ErrorCode)
	return &kmsg.SASLAuthenticateRequest{SASLAuthBytes: []byte("n,,\x01auth=Bearer " + token + "\x01\x01")}
}

// SASLBearer authenticates a connection with a token, and returns the response.
func SASLBearer(t *testing.T, c net.Conn, token string) *kmsg.SASLAuthenticateResponse {
	return AskKafka[*kmsg.SASLAuthenticateResponse](t, c, BeginBearer(t, c, token))
}

// BrokersOf returns the addresses that Kafka's clients get from a server, each followed by its rack.
func BrokersOf(t *testing.T, addr string) (brokers []string) {
	c := Dial(t, addr)
	defer c.Close()
	for _, b := range AskKafka[*kmsg.MetadataResponse](t, c, &kmsg.MetadataRequest{}).Brokers {
		text := fmt.Sprintf("%s:%d", b.Host, b.Port)
		if b.Rack != nil {
			text += " " + *b.Rack
		}
		brokers = append(brokers, text)
	}
	return brokers
}

// CreateTopic creates a topic with two partitions, and returns the result. settings alternates names and values.
func CreateTopic(t *testing.T, c net.Conn, name string, settings ...string) kmsg.CreateTopicsResponseTopic {
	topic := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: 2, ReplicationFactor: -1}
	for pair := range slices.Chunk(settings, 2) {
		topic.Configs = append(topic.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: pair[0], Value: &pair[1]})
	}
	return AskKafka[*kmsg.CreateTopicsResponse](t, c,
		&kmsg.CreateTopicsRequest{Topics: []kmsg.CreateTopicsRequestTopic{topic}}).Topics[0]
}

// CreateTopics creates topics with one partition each.
func CreateTopics(t *testing.T, c *kgo.Client, settings map[string]*string, names ...string) {
	t.Helper()
	created, err := kadm.NewClient(c).CreateTopics(t.Context(), 1, -1, settings, names...)
	require.NoError(t, err)
	require.NoError(t, created.Error())
}

// CreateTopicsRequest returns a request to create the topics t0, t1 and so on.
func CreateTopicsRequest(count int, partitions int32, validateOnly bool) *kmsg.CreateTopicsRequest {
	r := &kmsg.CreateTopicsRequest{ValidateOnly: validateOnly}
	for i := range count {
		r.Topics = append(r.Topics,
			kmsg.CreateTopicsRequestTopic{Topic: fmt.Sprint("t", i), NumPartitions: partitions, ReplicationFactor: -1})
	}
	return r
}
