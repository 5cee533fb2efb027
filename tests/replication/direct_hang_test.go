//go:build faults

package replication

import (
	"errors"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/tests/harness/network"
	"github.com/zue-log/zue/tests/harness/s3mock"
)

// newHangingSiege returns a cluster whose nodes may open this many files, and whose bucket never responds to an upload.
// The request has a small batch for each of its direct topics.
func newHangingSiege(t *testing.T, nodes, files, topics int) (*siege, *kmsg.ProduceRequest) {
	store := s3mock.Start(t, "key")
	store.SetEnvironment(t)
	s := besiege(t, func(t *testing.T, flags ...string) *cluster {
		c := &cluster{t: t}
		c.connect = c.connectPastDoors
		for range nodes {
			c.add(append(flags, "--bucket", "s3://zue/hanging")).Launch = func(cmd *exec.Cmd) error {
				cmd.Path = "/bin/sh"
				cmd.Args = append([]string{"sh", "-c", `ulimit -n "$0" && exec "$@"`, strconv.Itoa(files)}, cmd.Args...)
				return cmd.Start()
			}
		}
		c.network = network.New(t, c.harnessNodes())
		c.startAll("election_timeout 5000\n")
		return c
	})
	request, names := &kmsg.ProduceRequest{Version: 7, Acks: -1}, make([]string, topics)
	for i := range names {
		names[i] = "t" + strconv.Itoa(i)
		request.Topics = append(request.Topics, produce(names[i], framed([]batch.Record{{}}, batch.CodecNone)).Topics...)
	}
	for part := range slices.Chunk(names, 10_000) {
		require.NoError(t, s.root.CreateTopicsWith(t.Context(), 1, client.Settings{"storage": "direct"}, part...))
	}
	for _, n := range s.nodes {
		s.eventually("a write", func() error {
			c := dialKafka(n)
			defer c.close()
			return firstError(c.ask(&kmsg.ProduceRequest{Version: 7, Acks: -1, Topics: request.Topics[topics-1:]}), c.err)
		})
	}
	store.Delay.Store(new(func(r *http.Request) time.Duration {
		if r.Method == http.MethodPut {
			return time.Hour
		}
		return 0
	}))
	return s, request
}

// firstError returns the error of the first partition in the response to a Produce request.
func firstError(response kmsg.Response, err error) error {
	if topics := response.(*kmsg.ProduceResponse).Topics; len(topics) > 0 {
		return kerr.ErrorForCode(topics[0].Partitions[0].ErrorCode)
	}
	return err
}

func TestHangingBucketLeavesFileDescriptors(t *testing.T) {
	s, request := newHangingSiege(t, 3, 1024, 180)
	s.withstand(t, func() {
		var conns []*kafkaConn
		for _, n := range s.nodes {
			conns = append(conns, dialKafka(n))
		}
		// Each request begins new bundles, until the first one times out.
		for range 30 {
			for _, c := range conns {
				c.send(c.encode(request))
			}
			time.Sleep(300 * time.Millisecond)
		}
		for _, c := range conns {
			c.skip()
			c.close()
		}
	})
	for _, n := range s.nodes {
		_, err := s.statusOf(n)
		require.NoError(t, err)
		require.NotContains(t, n.Log.String(), "too many open files")
	}
}

func TestRequestForManyDirectTopics(t *testing.T) {
	s, request := newHangingSiege(t, 1, 10_000, 100_000)
	s.withstand(t, func() {
		c := dialKafka(s.nodes[0])
		defer c.close()
		c.send(c.encode(request))
		c.skip() // the node closes the connection after the failure, perhaps within the response
		s.eventually("failed uploads", func() error {
			st, err := s.statusOf(s.nodes[0])
			if err == nil && st.Bucket.Tier.Direct.Failures == 0 {
				return errors.New("none has failed")
			}
			return err
		})
		onMany(t, s.nodes[0], 20, repeat(request))
	})
}
