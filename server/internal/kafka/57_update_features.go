package kafka

import (
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
)

// UpdateFeatures is validated, but has no effect. Required permission: alter on the cluster.
//
//   - Zue supports one level of each feature. It accepts that level, and refuses all others.
//   - As in Kafka, the updates succeed or fail together, and the last one for a feature counts.
func init() {
	register(requestType{
		key: kmsg.UpdateFeatures, minVersion: 0, maxVersion: 2,
		handle: reply(updateFeatures),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: timeout, feature updates, validate only.
		layout: []field{fixed(4), structs(text, fixed(3)), fixed(1).since(1)},
	})
}

// The lowest and highest valid values of UpgradeType in an UpdateFeatures request.
const (
	upgrade         = 1
	unsafeDowngrade = 3
)

// updateFeatures handles UpdateFeatures. It changes nothing, and succeeds only if each feature already has the
// requested level.
func updateFeatures(s *session, r *kmsg.UpdateFeaturesRequest, resp *kmsg.UpdateFeaturesResponse) error {
	err := s.caller.CheckCluster(api.PermissionAlter)
	seen := map[string]bool{}
	// Go backwards, because only the last update of each feature counts.
	for i := len(r.FeatureUpdates) - 1; i >= 0 && err == nil; i-- {
		if u := &r.FeatureUpdates[i]; !seen[u.Feature] {
			seen[u.Feature] = true
			err = checkFeatureUpdate(u)
		}
	}
	resp.ErrorCode, resp.ErrorMessage = codeAndMessage(err)
	if err != nil {
		return nil
	}
	for _, u := range r.FeatureUpdates {
		// Kafka, too, sends the message "NONE" on success.
		resp.Results = append(resp.Results, kmsg.UpdateFeaturesResponseResult{
			Feature:      u.Feature,
			ErrorMessage: new("NONE"),
		})
	}
	return nil
}

func checkFeatureUpdate(u *kmsg.UpdateFeaturesRequestFeatureUpdate) error {
	if u.UpgradeType < upgrade || u.UpgradeType > unsafeDowngrade {
		return fmt.Errorf("%w: type of update %d: must be 1 to 3", kerr.InvalidUpdateVersion, u.UpgradeType)
	}
	i := slices.IndexFunc(features, func(f feature) bool { return f.name == u.Feature })
	if i < 0 {
		return fmt.Errorf("%w: unknown feature %.250q", kerr.InvalidUpdateVersion, u.Feature)
	}
	if only := features[i].level; u.MaxVersionLevel != only {
		return fmt.Errorf("%w: level %d of %s: Zue supports only level %d", kerr.InvalidUpdateVersion,
			u.MaxVersionLevel, u.Feature, only)
	}
	return nil
}
