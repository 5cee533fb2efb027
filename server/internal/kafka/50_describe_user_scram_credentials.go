package kafka

import (
	"fmt"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/limit"
)

// DescribeUserSCRAMCredentials returns the mechanisms of some or all users. Right: describe on the cluster.
func init() {
	register(requestType{key: kmsg.DescribeUserSCRAMCredentials, min: 0, max: 0, answer: reply(describeCredentials), layout: []field{structs(text)}})
}

func describeCredentials(s *session, r *kmsg.DescribeUserSCRAMCredentialsRequest, a *kmsg.DescribeUserSCRAMCredentialsResponse) error {
	users, failed := s.usersWithPasswords()
	a.ErrorCode, a.ErrorMessage = codeAndTextOrEmpty(failed)
	asked := map[string]int{}
	for _, u := range r.Users {
		asked[u.Name]++
		if failed != nil { // Kafka's refusal has a result without a name for each user
			a.Results = append(a.Results, kmsg.DescribeUserSCRAMCredentialsResponseResult{ErrorCode: a.ErrorCode, ErrorMessage: a.ErrorMessage})
		}
	}
	if failed != nil {
		return nil
	}
	names := maps.Keys(asked)
	if len(asked) == 0 {
		names = maps.Keys(users)
	}
	for _, name := range slices.Sorted(names) {
		if err := s.Meter.Take(elementMemory + limit.GrowthFactor*len(name)); err != nil {
			return err
		}
		out := kmsg.DescribeUserSCRAMCredentialsResponseResult{User: name, ErrorMessage: new("")}
		switch {
		case asked[name] > 1:
			out.ErrorCode, out.ErrorMessage = codeAndText(errUserRepeated)
		case users[name] == nil:
			out.ErrorCode, out.ErrorMessage = codeAndText(errNoCredential)
		default:
			for _, c := range users[name].Credentials {
				info := kmsg.DescribeUserSCRAMCredentialsResponseResultCredentialInfo{Mechanism: int8(c.Mechanism), Iterations: int32(c.Iterations)}
				out.CredentialInfos = append(out.CredentialInfos, info)
			}
		}
		a.Results = append(a.Results, out)
	}
	return nil
}

var (
	errUserRepeated = fmt.Errorf("%w: name each user only once", kerr.DuplicateResource)
	errNoCredential = fmt.Errorf("%w: the user has no such credential", kerr.ResourceNotFound)
)

// usersWithPasswords is like users, but leaves out those without credentials.
func (s *session) usersWithPasswords() (map[string]*auth.User, error) {
	all, err := s.users()
	users := map[string]*auth.User{}
	for _, u := range all {
		if len(u.Credentials) > 0 {
			users[u.Name] = u
		}
	}
	return users, err
}
