package kafka

import (
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// step is a request to Zue and to kfake. It is JSON, in which MEMBER stands for the last member id that the server has given
// out. Package kmsg defines the fields.
type step struct {
	name    string
	key     kmsg.Key
	request string
}

const (
	joinAs    = `"Group":"g","SessionTimeoutMillis":60000,"RebalanceTimeoutMillis":60000,"ProtocolType":"connect","Protocols":[{"Name":"p","Metadata":"AQI="}]`
	asMember  = `"Group":"g","MemberID":"MEMBER","Generation":1`
	anOffset  = `"Topics":[{"Topic":"t","Partitions":[{"Offset":2,"LeaderEpoch":-1,"Metadata":"note"}]}]`
	retention = `"Configs":[{"Name":"retention.ms","Value":"-1"}]`
)

var steps = []step{
	{"create", kmsg.CreateTopics, creation("t", 2, 1)},
	{"create again", kmsg.CreateTopics, creation("t", 2, 1)},
	{"create without partitions", kmsg.CreateTopics, creation("u", 0, 1)},
	{"create too many copies", kmsg.CreateTopics, creation("u", 1, 4)},
	{"create invalid name", kmsg.CreateTopics, creation("a b", 1, 1)},
	{"validate invalid name", kmsg.CreateTopics, creation("a/b", 1, 1) + `,"ValidateOnly":true`},
	{"validate", kmsg.CreateTopics, creation("u", 1, 1) + `,"ValidateOnly":true`},
	{"grow", kmsg.CreatePartitions, `"Topics":[{"Topic":"t","Count":3}]`},
	{"shrink", kmsg.CreatePartitions, `"Topics":[{"Topic":"t","Count":2}]`},
	{"grow unknown", kmsg.CreatePartitions, `"Topics":[{"Topic":"u","Count":2}]`},
	{"grow with assignment", kmsg.CreatePartitions, `"Topics":[{"Topic":"t","Count":4,"Assignment":[{"Replicas":[9]}]}]`},
	{"metadata", kmsg.Metadata, `"Topics":[{"Topic":"t"}]`},
	{"metadata unknown", kmsg.Metadata, `"Topics":[{"Topic":"u"}]`},
	{"alter", kmsg.IncrementalAlterConfigs, `"Resources":[{"ResourceType":"TOPIC","ResourceName":"t",` + retention + `}]`},
	{"alter unknown", kmsg.IncrementalAlterConfigs, `"Resources":[{"ResourceType":"TOPIC","ResourceName":"u",` + retention + `}],"ValidateOnly":true`},
	{"settings", kmsg.DescribeConfigs, `"Resources":[{"ResourceType":"TOPIC","ResourceName":"t","ConfigNames":["retention.ms"]}]`},
	{"settings unknown", kmsg.DescribeConfigs, `"Resources":[{"ResourceType":"TOPIC","ResourceName":"u"}]`},

	{"produce", kmsg.Produce, production(-1, 0, -1, -1, -1)},
	{"produce acks=1", kmsg.Produce, production(1, 0, -1, -1, -1)},
	{"produce acks=2", kmsg.Produce, production(2, 0, -1, -1, -1)},
	{"produce unknown", kmsg.Produce, production(-1, 9, -1, -1, -1)},
	{"idempotent", kmsg.Produce, production(-1, 1, 1, 0, 0)},
	{"next sequence", kmsg.Produce, production(-1, 1, 1, 0, 2)},
	{"duplicate", kmsg.Produce, production(-1, 1, 1, 0, 2)},
	{"gap", kmsg.Produce, production(-1, 1, 1, 0, 9)},
	{"next epoch", kmsg.Produce, production(-1, 1, 1, 1, 0)},
	{"fenced epoch", kmsg.Produce, production(-1, 1, 1, 0, 4)},

	{"fetch the last batch", kmsg.Fetch, fetching(0, 2, 1000)}, // of several batches, a server may return only the first
	{"fetch within a batch", kmsg.Fetch, fetching(0, 3, 1000)},
	{"fetch one byte", kmsg.Fetch, fetching(0, 0, 1)},
	{"fetch at the end", kmsg.Fetch, fetching(0, 4, 1000)},
	{"fetch after the end", kmsg.Fetch, fetching(0, 5, 1000)},
	{"fetch unknown", kmsg.Fetch, fetching(9, 0, 1000)},
	{"end", kmsg.ListOffsets, listing(0, -1)},
	{"time", kmsg.ListOffsets, listing(1, 1021)},
	{"time after the end", kmsg.ListOffsets, listing(0, 9000)},
	{"end unknown", kmsg.ListOffsets, listing(9, -1)},
	{"trim", kmsg.DeleteRecords, `"Topics":[{"Topic":"t","Partitions":[{"Offset":2}]}]`},
	{"trim after the end", kmsg.DeleteRecords, `"Topics":[{"Topic":"t","Partitions":[{"Offset":9}]}]`},
	{"start", kmsg.ListOffsets, listing(0, -2)},
	{"fetch before the start", kmsg.Fetch, fetching(0, 0, 1000)},
	{"produce after trim", kmsg.Produce, production(-1, 0, -1, -1, -1)},

	{"describe unknown group", kmsg.DescribeGroups, `"Groups":["g"]`},
	{"delete unknown group", kmsg.DeleteGroups, `"Groups":["g"]`},
	{"join without a name", kmsg.JoinGroup, joinAs + `,"Group":""`},
	{"join with a short session", kmsg.JoinGroup, joinAs + `,"SessionTimeoutMillis":1`},
	{"ask for an id", kmsg.JoinGroup, joinAs},
	{"join", kmsg.JoinGroup, joinAs + `,"MemberID":"MEMBER"`},
	{"commit before sync", kmsg.OffsetCommit, asMember + "," + anOffset},
	{"sync", kmsg.SyncGroup, asMember + `,"GroupAssignment":[{"MemberID":"MEMBER","MemberAssignment":"AwQ="}]`},
	{"join with another type", kmsg.JoinGroup, joinAs + `,"ProtocolType":"other"`},
	{"heartbeat", kmsg.Heartbeat, asMember},
	{"heartbeat of another generation", kmsg.Heartbeat, asMember + `,"Generation":7`},
	{"heartbeat of a stranger", kmsg.Heartbeat, asMember + `,"MemberID":"x"`},
	{"commit", kmsg.OffsetCommit, asMember + "," + anOffset},
	{"commit of another generation", kmsg.OffsetCommit, asMember + `,"Generation":7,` + anOffset},
	{"commit without a member", kmsg.OffsetCommit, `"Group":"g",` + anOffset},
	{"all offsets", kmsg.OffsetFetch, `"Group":"g"`},
	{"commit a negative offset", kmsg.OffsetCommit, asMember + `,"Topics":[{"Topic":"t","Partitions":[{"Partition":1,"Offset":-2,"Metadata":""}]}]`},
	{"offsets", kmsg.OffsetFetch, `"Group":"g","Topics":[{"Topic":"t","Partitions":[0,1,2]}]`},
	{"describe group", kmsg.DescribeGroups, `"Groups":["g"]`},
	{"list groups", kmsg.ListGroups, ``},
	{"list empty groups", kmsg.ListGroups, `"StatesFilter":["Empty"]`},
	{"delete group with a member", kmsg.DeleteGroups, `"Groups":["g"]`},
	{"leave", kmsg.LeaveGroup, `"Group":"g","Members":[{"MemberID":"MEMBER"},{"MemberID":"x"}]`},
	{"list after leave", kmsg.ListGroups, ``},
	{"delete group", kmsg.DeleteGroups, `"Groups":["g"]`},
	{"delete topic", kmsg.DeleteTopics, `"TopicNames":["t"]`},
	{"delete topic again", kmsg.DeleteTopics, `"TopicNames":["t"]`},
}

// incomparable are fields that describe the cluster, or are text for people.
var incomparable = []string{"Brokers", "ClusterID", "ControllerID", "Leader", "LeaderEpoch", "Replicas", "ISR", "ReplicationFactor", "ClientHost", "ErrorMessage"}

// differences has the fields in which the answers differ, by step.
var differences = map[string][]string{
	// kfake does not check names, and leaves these fields out.
	"create invalid name":   {"ErrorCode: 17, kfake: 0"},
	"validate invalid name": {"ErrorCode: 17, kfake: 0"},
	"duplicate":             {"LogStartOffset: 0, kfake: -1"},
	"offsets":               {"Metadata: , kfake: <nil>"},
	// docs/kafka.md lists these.
	"settings":         {"ConfigType: UNKNOWN, kfake: LONG", "ConfigSynonyms: <nil>, kfake: [map[Name:retention.ms Source:DEFAULT_CONFIG UnknownTags:map[] Value:604800000]]"},
	"list after leave": {"ProtocolType: consumer, kfake: connect"},
}

// TestKfake compares the answers of Zue and kfake, franz-go's model of a broker, field by field.
func TestKfake(t *testing.T) {
	c := newClusterOf(t, 1) // the dialogue needs one leader throughout
	model, err := kfake.NewCluster(kfake.NumBrokers(1))
	require.NoError(t, err)
	defer model.Close()
	versions, err := kmsg.NewPtrApiVersionsRequest().RequestWith(t.Context(), c.client)
	require.NoError(t, err)
	c.createTopic("ready", 1)
	zue, fake := newDialogue(t, c.servers[0]), newDialogue(t, model.ListenAddrs()[0])
	for _, s := range steps {
		i := slices.IndexFunc(versions.ApiKeys, func(k kmsg.ApiVersionsResponseApiKey) bool { return k.ApiKey == int16(s.key) })
		version := versions.ApiKeys[i].MaxVersion
		found := compare("", zue.take(t, s, version), fake.take(t, s, version))
		if s.key == kmsg.CreateTopics { // unlike Kafka, kfake leaves out the settings that have their defaults
			found = slices.DeleteFunc(found, func(d string) bool { return strings.HasPrefix(d, "Configs: ") })
		}
		assert.ElementsMatch(t, differences[s.name], found, s.name)
	}
}

// compare returns the differences between two values of JSON. If both have the same error, their other fields mean nothing.
func compare(field string, zue, fake any) (found []string) {
	switch z := zue.(type) {
	case map[string]any:
		f := fake.(map[string]any)
		if z["ErrorCode"] != nil && (z["ErrorCode"] != 0.0 || f["ErrorCode"] != 0.0) {
			return compare("ErrorCode", z["ErrorCode"], f["ErrorCode"])
		}
		for name := range z {
			if !slices.Contains(incomparable, name) {
				found = append(found, compare(name, z[name], f[name])...)
			}
		}
		return found
	case []any:
		if f, _ := fake.([]any); len(f) == len(z) {
			for i := range z {
				found = append(found, compare(field, z[i], f[i])...)
			}
			return found
		}
	}
	if fmt.Sprint(zue) != fmt.Sprint(fake) {
		return []string{fmt.Sprintf("%s: %v, kfake: %v", field, zue, fake)}
	}
	return nil
}

// dialogue takes steps with one server.
type dialogue struct {
	conn     net.Conn
	member   string
	producer int64 // replaces the producer id 1 in batches
}

func newDialogue(t *testing.T, addr string) *dialogue {
	conn := dial(t, addr)
	a, err := ask(conn, kmsg.NewPtrInitProducerIDRequest())
	require.NoError(t, err)
	return &dialogue{conn: conn, producer: a.(*kmsg.InitProducerIDResponse).ProducerID}
}

// take returns the answer to a step as a value of JSON.
func (d *dialogue) take(t *testing.T, s step, version int16) (answer any) {
	r := s.key.Request()
	require.NoError(t, json.Unmarshal([]byte("{"+strings.ReplaceAll(s.request, "MEMBER", d.member)+"}"), r), s.name)
	r.SetVersion(version)
	if p, ok := r.(*kmsg.ProduceRequest); ok {
		if b := p.Topics[0].Partitions[0].Records; binary.BigEndian.Uint64(b[43:]) == 1 {
			binary.BigEndian.PutUint64(b[43:], uint64(d.producer))
			binary.BigEndian.PutUint32(b[17:], crc32.Checksum(b[21:], crc32.MakeTable(crc32.Castagnoli)))
		}
	}
	a, err := ask(d.conn, r)
	require.NoError(t, err, s.name)
	switch a := a.(type) {
	case *kmsg.JoinGroupResponse:
		if d.member == "" {
			d.member = a.MemberID
		}
	case *kmsg.MetadataResponse:
		slices.SortFunc(a.Topics[0].Partitions, func(p, q kmsg.MetadataResponseTopicPartition) int { return int(p.Partition - q.Partition) })
	case *kmsg.FetchResponse:
		for b := a.Topics[0].Partitions[0].RecordBatches; len(b) > 0; b = b[12+binary.BigEndian.Uint32(b[8:]):] {
			clear(b[12:16]) // the leader epoch
		}
	}
	text, err := json.Marshal(a)
	require.NoError(t, err)
	if d.member != "" {
		text = []byte(strings.ReplaceAll(string(text), d.member, "MEMBER"))
	}
	require.NoError(t, json.Unmarshal(text, &answer))
	return answer
}

func dial(t *testing.T, addr string) net.Conn {
	conn, err := net.Dial("tcp", addr)
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	require.NoError(t, conn.SetDeadline(time.Now().Add(timeout)))
	return conn
}

var formatter = kmsg.NewRequestFormatter(kmsg.FormatterClientID("test"))

// ask sends a request, and reads the answer. Unlike a client, it changes nothing and never tries again.
func ask(conn io.ReadWriter, r kmsg.Request) (kmsg.Response, error) {
	if _, err := conn.Write(formatter.AppendRequest(make([]byte, 0, 128), r, 1)); err != nil {
		return nil, err
	}
	b := make([]byte, 128)
	n, err := io.ReadAtLeast(conn, b, 4)
	if err != nil {
		return nil, err
	}
	size := 4 + int(binary.BigEndian.Uint32(b))
	b = slices.Grow(b[:n], size-n)[:size]
	if _, err := io.ReadFull(conn, b[n:]); err != nil {
		return nil, err
	}
	a := r.ResponseKind()
	if b = b[8:]; a.IsFlexible() {
		b = b[1:]
	}
	return a, a.ReadFrom(b)
}

func creation(topic string, partitions, copies int) string {
	return fmt.Sprintf(`"Topics":[{"Topic":%q,"NumPartitions":%d,"ReplicationFactor":%d}]`, topic, partitions, copies)
}

// production returns a request with a batch of two records. Their times are 1000 + 10 * sequence, and 1 ms later.
func production(acks, partition int, producer int64, epoch int16, sequence int32) string {
	at := 1000 + 10*int64(sequence) + 100*int64(epoch)
	b := kmsg.RecordBatch{
		PartitionLeaderEpoch: -1, Magic: 2, LastOffsetDelta: 1, NumRecords: 2, FirstTimestamp: at, MaxTimestamp: at + 1,
		ProducerID: producer, ProducerEpoch: epoch, FirstSequence: sequence,
	}
	for i := range int32(2) {
		r := kmsg.Record{OffsetDelta: i, TimestampDelta: i, Value: []byte("v")}
		r.Length = int32(len(r.AppendTo(nil)) - 1)
		b.Records = r.AppendTo(b.Records)
	}
	raw := b.AppendTo(nil)
	b.Length, b.CRC = int32(len(raw)-12), int32(crc32.Checksum(raw[21:], crc32.MakeTable(crc32.Castagnoli)))
	return fmt.Sprintf(`"Acks":%d,"Topics":[{"Topic":"t","Partitions":[{"Partition":%d,"Records":%q}]}]`, acks, partition, base64.StdEncoding.EncodeToString(b.AppendTo(nil)))
}

func fetching(partition, offset, limit int) string {
	return fmt.Sprintf(`"MaxWaitMillis":10,"MinBytes":1,"Topics":[{"Topic":"t","Partitions":[{"Partition":%d,"FetchOffset":%d,"PartitionMaxBytes":%d,`+
		`"CurrentLeaderEpoch":-1,"LastFetchedEpoch":-1}]}]`, partition, offset, limit)
}

func listing(partition, millis int) string {
	return fmt.Sprintf(`"Topics":[{"Topic":"t","Partitions":[{"Partition":%d,"Timestamp":%d,"CurrentLeaderEpoch":-1}]}]`, partition, millis)
}
