package kafka

import (
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// ApiVersions lists the supported requests and features. Required permission: none.
//
//   - An unsupported version gets a version 0 response with an error and the supported range, so that the client can
//     retry.
//   - A client that expects another cluster or node at this address gets REBOOTSTRAP_REQUIRED.
func init() {
	register(requestType{
		key: kmsg.ApiVersions, minVersion: 0, maxVersion: 5,
		handle: reply(apiVersions), beforeAuth: true,
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: software name, software version, cluster id, node id.
		layout: []field{text.since(3), text.since(3), text.since(5), fixed(4).since(5)},
	})
}

// feature is one of Kafka's features (KIP-584), with the only level that Zue supports. Level 0 means that the feature
// is off.
type feature struct {
	name  string
	level int16
}

// features lists the feature levels that ApiVersions advertises.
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

// versions returns the supported versions of the request type, as ApiVersions lists them.
func (a *requestType) versions() kmsg.ApiVersionsResponseApiKey {
	return kmsg.ApiVersionsResponseApiKey{ApiKey: int16(a.key), MinVersion: a.minVersion, MaxVersion: a.maxVersion}
}

// apiVersions handles ApiVersions. It lists the supported requests, and the feature levels (KIP-584).
func apiVersions(s *session, r *kmsg.ApiVersionsRequest, resp *kmsg.ApiVersionsResponse) error {
	resp.FinalizedFeaturesEpoch = -1
	if resp.ErrorCode = errorCode(s.checkClient(r)); resp.ErrorCode != 0 {
		return nil
	}
	if r.ClientSoftwareName != "" {
		s.SetSoftware(r.ClientSoftwareName + "/" + r.ClientSoftwareVersion)
	}
	resp.ApiKeys = Versions()
	resp.FinalizedFeaturesEpoch = featuresEpoch
	for _, f := range features {
		if f.level > 0 || r.Version >= 4 { // older clients fail on level 0
			resp.SupportedFeatures = append(resp.SupportedFeatures,
				kmsg.ApiVersionsResponseSupportedFeature{Name: f.name, MinVersion: f.level, MaxVersion: f.level})
		}
		if f.level > 0 {
			resp.FinalizedFeatures = append(resp.FinalizedFeatures,
				kmsg.ApiVersionsResponseFinalizedFeature{
					Name:            f.name,
					MinVersionLevel: f.level,
					MaxVersionLevel: f.level,
				})
		}
	}
	return nil
}

// checkClient validates the software name and version in an ApiVersions request, and checks that the client has reached
// the cluster and node that it expects. It also records which library the client uses.
func (s *session) checkClient(r *kmsg.ApiVersionsRequest) error {
	s.librdkafka = strings.Contains(r.ClientSoftwareName, "rdkafka") ||
		strings.HasPrefix(r.ClientSoftwareName, "confluent-kafka")
	s.movableLibrary = isMovableLibrary(r.ClientSoftwareName, r.ClientSoftwareVersion)
	switch {
	case r.Version >= 3 &&
		!(validSoftware.MatchString(r.ClientSoftwareName) && validSoftware.MatchString(r.ClientSoftwareVersion)):
		return kerr.InvalidRequest
	// The client must name both the cluster and the node that it expects, or neither.
	case r.Version >= 5 && (r.ClusterID == nil) != (r.NodeID == -1):
		return kerr.InvalidRequest
	case r.ClusterID == nil:
		return nil
	}
	own := s.caller.Nodes()
	wrongNode := int32(own.Node) != r.NodeID
	wrongCluster := own.ID != "" && own.ID != *r.ClusterID // a node that is still joining has no cluster id
	if wrongNode || wrongCluster {
		return kerr.RebootstrapRequired
	}
	return nil
}

// refuseVersions responds to an ApiVersions request of an unsupported version, listing the versions to retry with.
func (s *session) refuseVersions() error {
	if err := s.AwaitResponses(); err != nil {
		return err
	}
	own := apis[kmsg.ApiVersions].versions()
	s.respond(&kmsg.ApiVersionsResponse{
		ErrorCode: kerr.UnsupportedVersion.Code,
		ApiKeys:   []kmsg.ApiVersionsResponseApiKey{own},
	})
	return nil
}
