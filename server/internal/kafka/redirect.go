package kafka

import (
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/settings"
)

// A consumer that names its rack has asked to read from a follower. Any other consumer has not, so a follower's failure
// must not stall it. Many libraries stay with a dead follower for minutes, which is why a replay is spread only for
// those that are known to return to the leader at once. docs/internals/read-replicas.md lists what each one does.

const (
	// readReplicaVersion is the first version of Fetch whose response can name a preferred read replica (KIP-392).
	readReplicaVersion = 11
	// movableLibrdkafkaVersion is a version of Fetch that librdkafka learned after release 2.1, which first returned to
	// the leader. Its bindings report their own versions in different ways, so the request is the better evidence.
	movableLibrdkafkaVersion = 12
)

// movableSince has the first release of a library whose consumer returns to the leader when it cannot reach a follower,
// by the name that the library reports in ApiVersions.
var movableSince = map[string][]int{
	"apache-kafka-java": {3, 4, 0}, // KAFKA-14379
	"kgo":               {1, 22, 4},
}

// isMovableLibrary reports whether movableSince lists this release of a library.
func isMovableLibrary(name, version string) bool {
	since, listed := movableSince[name]
	if !listed {
		return false
	}
	var major, minor, patch int
	_, err := fmt.Sscanf(strings.TrimPrefix(version, "v"), "%d.%d.%d", &major, &minor, &patch)
	// Confluent numbers its builds of the Java client differently: its 7.4.0-ccs is Apache's 3.4.0.
	if strings.HasSuffix(version, "-ccs") || strings.HasSuffix(version, "-ce") {
		major -= 4
	}
	return err == nil && slices.Compare([]int{major, minor, patch}, since) >= 0
}

// redirectorFor returns the connection's redirector, updated for a Fetch request, or nil if the client would not
// understand a redirect.
func (s *session) redirectorFor(r *kmsg.FetchRequest) *broker.Redirector {
	movable := s.movableLibrary || (s.librdkafka && r.Version >= movableLibrdkafkaVersion)
	s.redirector.Movable = movable && r.Version >= readReplicaVersion
	s.redirector.StaysWithLeader = !s.options.Settings.On(settings.SpreadReplays)
	s.redirector.Rack = r.Rack
	s.redirector.Voters = s.options.Direct
	s.redirector.External = s.External()
	if !s.redirector.Movable && r.Rack == "" {
		return nil
	}
	return &s.redirector
}
