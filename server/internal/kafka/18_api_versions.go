package kafka

import (
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// ApiVersions lists the supported requests and features. Right: none.
//
//   - An unknown version gets version 0 of the answer, with an error. The client then tries one of the versions in it.
//   - A client that expects another cluster or node at this address is told to look for the cluster again.
func init() {
	register(requestType{
		key: kmsg.ApiVersions, min: 0, max: 5, answer: reply(apiVersions), beforeAuth: true,
		layout: []field{text.since(3), text.since(3), text.since(5), fixed(4).since(5)},
	})
}

// feature is one of Kafka's features (KIP-584), with the only level that Zue supports. Level 0 means that the feature is off.
type feature struct {
	name  string
	level int16
}

var features = []feature{
	{"eligible.leader.replicas.version", 0},
	{"group.version", 1},
	{"kraft.version", 0},
	{"metadata.version", 33}, // 4.4-IV2: tools take it for the version of Kafka
	{"share.version", 2},
	{"streams.version", 0},
	{"transaction.version", 2},
}

// featuresEpoch must grow with each change of features, because clients keep the levels with the highest epoch.
const featuresEpoch = 4

// validSoftware matches the name and the version of a client's library.
var validSoftware = regexp.MustCompile(`^[a-zA-Z0-9]([a-zA-Z0-9.-]*[a-zA-Z0-9])?$`)

// Versions returns the supported requests, sorted by their keys.
func Versions() (all []kmsg.ApiVersionsResponseApiKey) {
	for _, key := range slices.Sorted(maps.Keys(apis)) {
		all = append(all, apis[key].versions())
	}
	return all
}

func (a *requestType) versions() kmsg.ApiVersionsResponseApiKey {
	return kmsg.ApiVersionsResponseApiKey{ApiKey: int16(a.key), MinVersion: a.min, MaxVersion: a.max}
}

func apiVersions(s *session, r *kmsg.ApiVersionsRequest, a *kmsg.ApiVersionsResponse) error {
	a.FinalizedFeaturesEpoch = -1
	if a.ErrorCode = code(s.checkClient(r)); a.ErrorCode != 0 {
		return nil
	}
	a.ApiKeys, a.FinalizedFeaturesEpoch = Versions(), featuresEpoch
	for _, f := range features {
		if f.level > 0 || r.Version >= 4 { // older clients fail on level 0
			a.SupportedFeatures = append(a.SupportedFeatures,
				kmsg.ApiVersionsResponseSupportedFeature{Name: f.name, MinVersion: f.level, MaxVersion: f.level})
		}
		if f.level > 0 {
			a.FinalizedFeatures = append(a.FinalizedFeatures,
				kmsg.ApiVersionsResponseFinalizedFeature{Name: f.name, MinVersionLevel: f.level, MaxVersionLevel: f.level})
		}
	}
	return nil
}

// checkClient checks what a client says about itself, and about the node that it expects.
func (s *session) checkClient(r *kmsg.ApiVersionsRequest) error {
	s.librdkafka = strings.Contains(r.ClientSoftwareName, "rdkafka") || strings.HasPrefix(r.ClientSoftwareName, "confluent-kafka")
	switch {
	case r.Version >= 3 && !(validSoftware.MatchString(r.ClientSoftwareName) && validSoftware.MatchString(r.ClientSoftwareVersion)):
		return kerr.InvalidRequest
	case r.Version >= 5 && (r.ClusterID == nil) != (r.NodeID == -1):
		return kerr.InvalidRequest
	case r.ClusterID == nil:
		return nil
	}
	// A node that is still joining does not know the id of its cluster.
	if own := s.caller.Nodes(); int32(own.Node) != r.NodeID || own.ID != "" && own.ID != *r.ClusterID {
		return kerr.RebootstrapRequired
	}
	return nil
}

// refuseVersions answers a request with an unknown version.
func (s *session) refuseVersions() error {
	if err := s.AwaitResponses(); err != nil {
		return err
	}
	own := apis[kmsg.ApiVersions].versions()
	s.respond(&kmsg.ApiVersionsResponse{ErrorCode: kerr.UnsupportedVersion.Code, ApiKeys: []kmsg.ApiVersionsResponseApiKey{own}})
	return nil
}
