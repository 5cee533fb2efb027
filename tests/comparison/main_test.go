// Package comparison compares Zue's responses with Apache Kafka's. README.md explains it.
package comparison

import (
	"cmp"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
	"github.com/zue-log/zue/tests/harness/member"
)

var (
	record  = flag.Bool("record", false, "record Kafka's responses again")
	running = flag.String("kafka", "", "addresses of a running new and old Kafka, with a comma, for the setup plain")
)

func TestMain(m *testing.M) {
	code := m.Run()
	for _, k := range startedKafkas {
		k.Stop()
	}
	if code == 0 && flag.Lookup("test.run").Value.String() == "" && flag.Lookup("test.list").Value.String() == "" {
		for _, pattern := range differences.unused() {
			fmt.Println("differences.txt: no difference matches", pattern)
			code = 1
		}
	}
	os.Exit(code)
}

// setup configures Kafka and Zue alike.
type setup struct {
	kafka []string                  // lines of server.properties, besides sharedSettings
	zue   func(t *testing.T) string // starts Zue until the test ends, and returns its address
	auth  func(c *client)           // unless it is nil, it is called for each new connection

	kafkas []*target // the new and the old one, once they run
}

// sharedSettings give Kafka the timers and the policies of Zue's groups, and keep it from deleting records with old
// timestamps.
var sharedSettings = []string{
	"group.initial.rebalance.delay.ms=300", "group.min.session.timeout.ms=100", "log.initial.task.delay.ms=86400000",
	"group.consumer.assignment.interval.ms=0", "group.consumer.assignor.offload.enable=false",
	"group.share.assignment.interval.ms=0", "group.share.assignor.offload.enable=false", "group.share.min.record.lock.duration.ms=1000",
	"share.coordinator.state.topic.num.partitions=1",
}

// plain has the default settings, and no users.
var plain = &setup{zue: func(t *testing.T) string { return startZue(t, server.MemberOptions{}) }}

// startZue starts a server, and returns its address. Like Kafka, it ends a fetch at the end of a segment. So it must
// not start a segment at a moment that depends on the disk, which it does if it syncs, or cleans.
func startZue(t *testing.T, o server.MemberOptions) string {
	l := harness.Listen(t)
	o.Listener, o.Storage.Sync, o.CleanInterval = l.(server.Listener), storage.SyncNever(), time.Hour
	member.Start(t, o)
	return l.Addr().String()
}

var (
	kafkasMu      sync.Mutex // guards startedKafkas and setup.kafkas
	startedKafkas []*apache.Kafka
)

// startKafkas returns the new and the old Kafka. The first call starts them.
func (u *setup) startKafkas(t *testing.T) []*target {
	kafkasMu.Lock()
	defer kafkasMu.Unlock()
	for i := len(u.kafkas); i < 2; i++ {
		var address string
		if u == plain && *running != "" {
			address = strings.Split(*running, ",")[i]
		} else {
			k := apache.Start(t, []string{apache.New, apache.Old}[i], slices.Concat(sharedSettings, u.kafka)...)
			startedKafkas, address = append(startedKafkas, k), k.Address
		}
		u.kafkas = append(u.kafkas, newTarget(t, u, address))
	}
	return u.kafkas
}

// target is a server that scripts talk to.
type target struct {
	*setup
	address  string
	versions map[kmsg.Key][2]int16 // the oldest and the newest one of each request
	epoch    int32                 // the leader epoch of a new topic
}

// newestCompared leaves out versions that Zue does not offer. Only brokers send later versions of AddPartitionsToTxn.
var newestCompared = map[kmsg.Key]int16{kmsg.AddPartitionsToTxn: 3}

// newTarget waits until a server serves topics and groups.
func newTarget(t *testing.T, u *setup, address string) *target {
	to := &target{
		setup:    u,
		address:  address,
		versions: map[kmsg.Key][2]int16{kmsg.SASLHandshake: {1, 1}, kmsg.SASLAuthenticate: {1, 1}},
	}
	s := newScript(t, to, kmsg.ApiVersions, 0)
	for _, k := range s.send(kmsg.NewPtrApiVersionsRequest()).(*kmsg.ApiVersionsResponse).ApiKeys {
		if r := kmsg.RequestForKey(k.ApiKey); r != nil {
			newest := cmp.Or(newestCompared[kmsg.Key(k.ApiKey)], r.MaxVersion())
			to.versions[kmsg.Key(k.ApiKey)] = [2]int16{k.MinVersion, min(k.MaxVersion, newest)}
		}
	}
	first := s.topic("first", 1)
	metadata := s.send(&kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &first.name}}}).(*kmsg.MetadataResponse)
	to.epoch = metadata.Topics[0].Partitions[0].LeaderEpoch
	s.use(kmsg.FindCoordinator, 0)
	s.use(kmsg.OffsetFetch, 2)
	s.until("a coordinator", func() int16 {
		s.send(&kmsg.FindCoordinatorRequest{CoordinatorKey: "first"}) // Kafka creates its topic for offsets
		return s.send(&kmsg.OffsetFetchRequest{Group: "first"}).(*kmsg.OffsetFetchResponse).ErrorCode
	})
	return to
}

// firstWithBatches has the first version of each request that has the records of Kafka 0.11.
var firstWithBatches = map[kmsg.Key]int16{kmsg.Produce: 3, kmsg.Fetch: 4}

// scriptsPerServer is the number of scans that Zue allows a user at a time (docs/reference/limits.md). With more
// concurrent scripts, it could postpone a group's assignment to the next heartbeat, and the responses would depend on
// timing.
const scriptsPerServer = 4

// compare runs a script against Zue, once for each version of a request that Kafka serves, and compares the responses
// with Kafka's.
func compare(t *testing.T, u *setup, key kmsg.Key, run func(*script)) {
	t.Parallel()
	name := strings.TrimPrefix(t.Name(), "Test")
	path := "testdata/" + name + ".txt"
	if *record {
		kafkas := u.startKafkas(t)
		targets := map[int16]*target{}
		for _, k := range slices.Backward(kafkas) {
			if served, ok := k.versions[key]; ok {
				for v := max(served[0], firstWithBatches[key]); v <= served[1]; v++ {
					targets[v] = k
				}
			}
		}
		r := runScript(t, "kafka", key, targets, run)
		require.False(t, t.Failed(), "the recording is unchanged")
		require.NoError(t, os.WriteFile(path, r.format(key), 0o644))
	}
	_, want := readRecording(t, path)
	targets := map[int16]*target{}
	for versions := range slices.Chunk(slices.Sorted(maps.Keys(want)), scriptsPerServer) {
		zue := newTarget(t, u, u.zue(t))
		for _, v := range versions {
			targets[v] = zue
		}
	}
	got := runScript(t, "zue", key, targets, run)
	var unexplained []string
	for _, v := range slices.Sorted(maps.Keys(got)) {
		for _, d := range diffCases(want[v], got[v]) {
			if line := fmt.Sprintf("%s v%d %s", name, v, d); !differences.explain(line) {
				unexplained = append(unexplained, line)
			}
		}
	}
	if len(unexplained) > 0 {
		t.Errorf("%d differences (Kafka => Zue):\n%s", len(unexplained), strings.Join(condense(unexplained), "\n"))
	}
}

// runScript runs a script for each version, all at once because scripts mostly wait.
func runScript(t *testing.T, system string, key kmsg.Key, targets map[int16]*target, run func(*script)) recording {
	var mu sync.Mutex
	var versions sync.WaitGroup
	r := recording{}
	for v, to := range targets {
		versions.Go(func() {
			t.Run(fmt.Sprintf("%s-v%d", system, v), func(t *testing.T) {
				s := newScript(t, to, key, v)
				run(s)
				require.NotEmpty(t, s.cases)
				mu.Lock()
				defer mu.Unlock()
				r[v] = s.cases
			})
		})
	}
	versions.Wait()
	return r
}

// condense joins differences that are the same in several versions.
func condense(lines []string) (condensed []string) {
	versions := map[string][]string{}
	for _, line := range lines {
		p := strings.SplitN(line, " ", 3)
		general := p[0] + " * " + p[2]
		if versions[general] == nil {
			condensed = append(condensed, general)
		}
		versions[general] = append(versions[general], p[1])
	}
	for i, general := range condensed {
		condensed[i] = strings.Replace(general, "*", strings.Join(versions[general], ","), 1)
	}
	return condensed
}
