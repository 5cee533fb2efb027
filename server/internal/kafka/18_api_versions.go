package kafka

import (
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// ApiVersions lists the supported requests. Right: none.
//
//   - A version that is too new gets version 0 of the answer, with an error. The client then tries one of the versions in it.
func init() {
	register(api{key: kmsg.ApiVersions, min: 0, max: 3, answer: reply(apiVersions), beforeLogin: true, layout: []field{text.since(3), text.since(3)}})
}

// Versions returns the supported requests, sorted by their keys.
func Versions() (all []kmsg.ApiVersionsResponseApiKey) {
	for _, key := range slices.Sorted(maps.Keys(apis)) {
		all = append(all, kmsg.ApiVersionsResponseApiKey{ApiKey: int16(key), MinVersion: apis[key].min, MaxVersion: apis[key].max})
	}
	return all
}

func apiVersions(_ *session, _ *kmsg.ApiVersionsRequest, a *kmsg.ApiVersionsResponse) error {
	a.ApiKeys = Versions()
	return nil
}

// refuseVersions answers a request whose version is too new.
func (s *session) refuseVersions() error {
	if err := s.AwaitAnswers(); err != nil {
		return err
	}
	s.respond(&kmsg.ApiVersionsResponse{ErrorCode: kerr.UnsupportedVersion.Code, ApiKeys: Versions()})
	return nil
}
