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

func apiVersions(_ *session, _ *kmsg.ApiVersionsRequest, a *kmsg.ApiVersionsResponse) error {
	for _, key := range slices.Sorted(maps.Keys(apis)) {
		a.ApiKeys = append(a.ApiKeys, kmsg.ApiVersionsResponseApiKey{ApiKey: int16(key), MinVersion: apis[key].min, MaxVersion: apis[key].max})
	}
	return nil
}

// refuseVersions answers a request whose version is too new.
func (s *session) refuseVersions() error {
	if err := s.AwaitAnswers(); err != nil {
		return err
	}
	a := &kmsg.ApiVersionsResponse{ErrorCode: kerr.UnsupportedVersion.Code}
	err := apiVersions(s, nil, a)
	s.respond(a)
	return err
}
