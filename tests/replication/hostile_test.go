//go:build faults

package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/storage/batch"
)

const (
	// memoryBound is what docs/reference/limits.md promises for the anonymous memory of a node with default settings.
	memoryBound = 600 << 20
	// The hostile user may do everything with topics that begin with "own", and read and write topics that begin with
	// "t".
	hostileUser, honestUser, password = "hostile", "honest", "a good password"
	widePartitions                    = 10_000
)

// siege is a cluster with default settings, in which one user appends while another one attacks.
type siege struct {
	*cluster
	root   *client.Client
	honest *client.Topic
}

func newSiege(t *testing.T, flags ...string) *siege {
	return besiege(t, func(t *testing.T, more ...string) *cluster {
		return newCluster(t, 3, "election_timeout 5000\n", append(flags, more...)...)
	})
}

// besiege adds the users and topics of a siege to the cluster that start returns.
func besiege(t *testing.T, start func(t *testing.T, flags ...string) *cluster) *siege {
	secret := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secret, []byte("a secret with 32 or more characters"), 0o600))
	s := &siege{cluster: start(t, "--cluster-secret-file", secret)}
	s.waitHealthy()
	key, ctx := "a secret with 32 or more characters", t.Context()
	s.root = s.connectAs(api.KeyUser(key), key)
	for _, user := range []string{"root", hostileUser, honestUser} {
		require.NoError(t, s.root.AddUser(ctx, user, password))
	}
	for _, g := range []api.ACL{
		{Permission: api.PermissionAdmin, Pattern: "own*"},
		{Permission: api.PermissionAdmin, Pattern: "group:*"},
		{Permission: api.PermissionDescribeConfigs, Pattern: "t*"},
		{Permission: api.PermissionRead, Pattern: "t*"},
		{Permission: api.PermissionWrite, Pattern: "t*"},
	} {
		require.NoError(t, s.root.Grant(ctx, "User:"+hostileUser, g))
	}
	require.NoError(t, s.root.AssignRole(ctx, hostileUser, api.MonitorRole))
	require.NoError(t, s.root.Grant(ctx, "User:"+honestUser, api.ACL{Permission: api.PermissionWrite, Pattern: "honest"}))
	require.NoError(t, s.root.CreateTopics(ctx, 1, "honest", "t"))
	require.NoError(t, s.root.CreateTopics(ctx, widePartitions, "t-wide"))
	var err error
	s.honest, err = s.connectAs(honestUser, password).Topic(ctx, "honest")
	require.NoError(t, err)
	return s
}

func (s *siege) connectAs(user, password string) *client.Client {
	var addresses []string
	for _, n := range s.nodes {
		addresses = append(addresses, n.Address())
	}
	c, err := client.Dial(s.t.Context(), addresses,
		client.Options{User: user, Password: password, Dial: s.connect, DialTimeout: clusterTimeout})
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = c.Close() })
	return c
}

// statusOf returns the status of a node.
func (s *siege) statusOf(n *node) (api.Status, error) {
	ctx, cancel := context.WithTimeout(s.t.Context(), clusterTimeout)
	defer cancel()
	c, err := client.Dial(ctx, []string{n.Address()},
		client.Options{User: "root", Password: password, NoRetry: true, DialTimeout: clusterTimeout})
	if err != nil {
		return api.Status{}, err
	}
	defer c.Close()
	st, err := c.Status(ctx)
	return st.Status, err
}

// leader returns a running node that leads.
func (s *siege) leader() (led *node) {
	s.eventually("a leader", func() error {
		for _, led = range s.running() {
			if st, err := s.statusOf(led); err == nil && (st.Role == api.RoleLeader || st.Role == api.RoleAlone) {
				return nil
			}
		}
		return errors.New("no node leads")
	})
	return led
}

// withstand runs an attack, and checks the three promises: no node dies or panics, memory stays bounded, and the
// appends of the honest user continue.
func (s *siege) withstand(t *testing.T, attack func()) {
	done := make(chan struct{})
	var watchers sync.WaitGroup
	var most int64
	var slowest time.Duration
	var died, refused error
	until := func(pause time.Duration, do func() error) (err error) {
		for last := false; err == nil && !last; err = do() {
			select {
			case <-done:
				last = true
			case <-time.After(pause):
			}
		}
		return err
	}
	nodes := s.running()
	watchers.Go(func() {
		died = until(10*time.Millisecond, func() (err error) {
			for _, n := range nodes {
				bytes, failed := n.memory()
				most, err = max(most, bytes), errors.Join(err, failed)
			}
			return err
		})
	})
	watchers.Go(func() {
		refused = until(50*time.Millisecond, func() error {
			ctx, cancel := context.WithTimeout(t.Context(), clusterTimeout)
			defer cancel()
			began := time.Now()
			_, err := s.honest.Partitions()[0].Append(ctx, nil, make([]byte, 100_000))
			slowest = max(slowest, time.Since(began))
			return err
		})
	})
	func() {
		defer watchers.Wait()
		defer close(done)
		attack()
	}()
	t.Logf("at most %d MiB; the slowest append of 100 KB took %v", most>>20, slowest.Round(time.Millisecond))
	require.NoError(t, errors.Join(died, refused))
	require.Less(t, most, int64(memoryBound))
	for _, n := range nodes {
		require.NotContains(t, n.Log.String(), "panic")
	}
}

func dialKafka(n *node) *kafkaConn {
	c := dialAnonymous(n)
	c.ask(&kmsg.SASLHandshakeRequest{Version: 1, Mechanism: "SCRAM-SHA-256"})
	session, message, err := scram.Auth{User: hostileUser, Pass: password}.AsSha256Mechanism().Authenticate(context.Background(), "")
	for done := false; err == nil && c.err == nil && !done; {
		a := c.ask(&kmsg.SASLAuthenticateRequest{SASLAuthBytes: message}).(*kmsg.SASLAuthenticateResponse)
		done, message, err = session.Challenge(a.SASLAuthBytes)
	}
	c.err = errors.Join(c.err, err)
	return c
}

// skip reads a response without keeping it.
func (c *kafkaConn) skip() {
	if size := c.size(); c.err == nil {
		_, c.err = c.in.Discard(size)
	}
}

// onMany runs do on many connections at once. They stay open until all calls have returned.
func onMany(t *testing.T, n *node, connections int, do func(i int, c *kafkaConn)) {
	var calls sync.WaitGroup
	conns := make([]*kafkaConn, connections)
	for i := range conns {
		conns[i] = dialKafka(n)
		defer conns[i].close()
		require.NoError(t, conns[i].err)
	}
	for i, c := range conns {
		c.err = c.SetDeadline(time.Now().Add(5 * time.Second)) // the server need not read or respond in that time
		calls.Go(func() { do(i, c) })
	}
	calls.Wait()
}

// repeat returns a function for onMany that sends a request, and reads its response.
func repeat(r kmsg.Request) func(int, *kafkaConn) {
	frame := new(kafkaConn).encode(r)
	return func(_ int, c *kafkaConn) {
		c.send(frame)
		c.skip()
	}
}

// framed returns a batch as a produce request has it.
func framed(records []batch.Record, codec batch.Codec) []byte {
	body, err := batch.AppendCompressed(nil, records, 1, codec)
	if err != nil {
		panic(err)
	}
	return append(batch.AppendFrame(nil, 0, batch.Checksum(body), len(body)), body...)
}

// bomb returns a batch that expands to nearly the limit.
var bomb = sync.OnceValue(func() []byte {
	return framed(slices.Repeat([]batch.Record{{Timestamp: 1000, Value: make([]byte, 8<<20-100)}}, 4), batch.CodecZstd)
})

func produce(topic string, records []byte) *kmsg.ProduceRequest {
	return &kmsg.ProduceRequest{Version: 7, Acks: -1, Topics: []kmsg.ProduceRequestTopic{
		{Topic: topic, Partitions: []kmsg.ProduceRequestTopicPartition{{Records: records}}},
	}}
}

// commit returns a commit of the first partitions of the topic t-wide.
func commit(group string, partitions, metadata int) *kmsg.OffsetCommitRequest {
	topic, text := kmsg.OffsetCommitRequestTopic{Topic: "t-wide"}, strings.Repeat("m", metadata)
	for i := range int32(partitions) {
		topic.Partitions = append(topic.Partitions,
			kmsg.OffsetCommitRequestTopicPartition{Partition: i, Metadata: &text})
	}
	return &kmsg.OffsetCommitRequest{
		Version: 7, Group: group, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{topic},
	}
}

func join(group string, version int16, metadata int) *kmsg.JoinGroupRequest {
	return &kmsg.JoinGroupRequest{
		Version: version, Group: group, SessionTimeoutMillis: 1_800_000, RebalanceTimeoutMillis: 1_800_000, ProtocolType: "consumer",
		Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range", Metadata: make([]byte, metadata)}},
	}
}

// floods are attacks that have each taken gigabytes, or stopped the appends of others. They run in this order.
var floods = []struct {
	name   string
	attack func(t *testing.T, led *node)
}{
	{"an offset fetch that repeats a partition", func(t *testing.T, led *node) {
		onMany(t, led, 1, repeat(commit("g", 1, 4096)))
		for _, count := range []int{1_000_000, 100_000, 7000} {
			onMany(t, led, 20, repeat(&kmsg.OffsetFetchRequest{Version: 5, Group: "g", Topics: []kmsg.OffsetFetchRequestTopic{
				{Topic: "t-wide", Partitions: make([]int32, count)},
			}}))
		}
	}},
	{"batches that expand", func(t *testing.T, led *node) { onMany(t, led, 200, repeat(produce("t", bomb()))) }},
	{"searches in these batches", func(t *testing.T, led *node) {
		onMany(t, led, 200, repeat(&kmsg.ListOffsetsRequest{Version: 4, Topics: []kmsg.ListOffsetsRequestTopic{
			{Topic: "t", Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: 1}}},
		}}))
	}},
	{"descriptions of one topic", func(t *testing.T, led *node) {
		resources := slices.Repeat([]kmsg.DescribeConfigsRequestResource{{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "t"}}, 25_000)
		onMany(t, led, 50, repeat(&kmsg.DescribeConfigsRequest{Version: 4, Resources: resources}))
	}},
	{"joins that are never confirmed", func(t *testing.T, led *node) {
		onMany(t, led, 10, func(i int, c *kafkaConn) {
			c.clientID = strings.Repeat("c", 32_000)
			for j := range 3000 {
				c.ask(join(fmt.Sprint("unconfirmed", i, j%10), 5, 0))
			}
		})
	}},
	{"requests that never end", func(t *testing.T, led *node) {
		frame := new(kafkaConn).encode(produce("t", make([]byte, 99<<20)))
		onMany(t, led, 20, func(_ int, c *kafkaConn) { c.send(frame[:len(frame)-1]) })
	}},
	{"responses that are never read", func(t *testing.T, led *node) {
		r := produce("t", framed([]batch.Record{{}}, batch.CodecNone))
		r.Topics[0].Partitions = append(r.Topics[0].Partitions, make([]kmsg.ProduceRequestTopicPartition, 20_000)...)
		frames := [][]byte{new(kafkaConn).encode(r), new(kafkaConn).encode(&kmsg.MetadataRequest{Version: 8})}
		onMany(t, led, 200, func(i int, c *kafkaConn) {
			for c.err == nil {
				c.send(frames[i%2])
			}
		})
	}},
	{"small requests without a pause", func(t *testing.T, led *node) {
		frames := slices.Repeat(new(kafkaConn).encode(&kmsg.ApiVersionsRequest{}), 2000)
		onMany(t, led, 1000, func(_ int, c *kafkaConn) {
			c.send(frames)
			for c.err == nil {
				c.skip()
			}
		})
	}},
	{"members with much metadata", func(t *testing.T, led *node) {
		onMany(t, led, 200, func(i int, c *kafkaConn) { c.ask(join(fmt.Sprint("large", i), 2, 3<<20)) })
	}},
	{"offsets of ever more groups", func(t *testing.T, led *node) {
		c := dialKafka(led)
		defer c.close()
		var refusal error
		for i := 0; refusal == nil && i < 100; i++ {
			a := c.ask(commit(fmt.Sprint("many", i), widePartitions, 100)).(*kmsg.OffsetCommitResponse)
			require.NoError(t, c.err)
			refusal = kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode)
		}
		require.Equal(t, kerr.InvalidCommitOffsetSize, refusal)
	}},
}

// TestFloods runs the attacks of one user one after the other. Then the next leader loads the remaining groups and
// offsets. It is not parallel, because the floods take all processors.
func TestFloods(t *testing.T) {
	s := newSiege(t)
	for _, f := range floods {
		t.Run(f.name, func(t *testing.T) { s.withstand(t, func() { f.attack(t, s.leader()) }) })
	}
	s.failOver(t)
}

// failOver stops the leader, and lets the next one load the groups.
func (s *siege) failOver(t *testing.T) {
	s.leader().Stop()
	s.withstand(t, func() {
		s.eventually("the groups on the next leader", func() error {
			c := dialKafka(s.leader())
			defer c.close()
			a := c.ask(&kmsg.ListGroupsRequest{}).(*kmsg.ListGroupsResponse)
			return errors.Join(c.err, kerr.ErrorForCode(a.ErrorCode))
		})
	})
}

// A request for all topics takes long before it needs memory. A thousand at a time have cost the leader its majority.
func TestListsOfManyTopics(t *testing.T) {
	t.Parallel()
	s, names := newSiege(t), make([]string, 120_000)
	for i := range names {
		names[i] = fmt.Sprintf("own%0246d", i)
	}
	require.NoError(t, s.root.CreateTopics(t.Context(), 1, names...))
	s.withstand(t, func() { onMany(t, s.leader(), 2000, repeat(&kmsg.MetadataRequest{Version: 8})) })
}
