package kafka

import (
	"fmt"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/limit"
)

// DescribeUserSCRAMCredentials returns the mechanisms of some or all users. Required permission: describe on the
// cluster.
func init() {
	register(requestType{
		key: kmsg.DescribeUserSCRAMCredentials, minVersion: 0, maxVersion: 0,
		handle: reply(describeCredentials),
		// The wire format, used to estimate a request's memory before decoding it.
		layout: []field{structs(text)},
	})
}

// describeCredentials handles DescribeUserSCRAMCredentials. A request without users asks for all that have a password.
func describeCredentials(
	s *session, r *kmsg.DescribeUserSCRAMCredentialsRequest, resp *kmsg.DescribeUserSCRAMCredentialsResponse,
) error {
	users, requestErr := s.usersWithPasswords(api.PermissionDescribe)
	resp.ErrorCode, resp.ErrorMessage = codeAndMessageOrEmpty(requestErr)
	timesRequested := map[string]int{}
	for _, u := range r.Users {
		timesRequested[u.Name]++
		if requestErr != nil { // Kafka's refusal has a result without a name for each user
			resp.Results = append(resp.Results, kmsg.DescribeUserSCRAMCredentialsResponseResult{
				ErrorCode:    resp.ErrorCode,
				ErrorMessage: resp.ErrorMessage,
			})
		}
	}
	if requestErr != nil {
		return nil
	}
	names := maps.Keys(timesRequested)
	if len(timesRequested) == 0 {
		names = maps.Keys(users)
	}
	for _, name := range slices.Sorted(names) {
		// Count the response against the memory limit.
		if err := s.Meter.Take(elementMemory + limit.GrowthFactor*len(name)); err != nil {
			return err
		}
		out := kmsg.DescribeUserSCRAMCredentialsResponseResult{User: name, ErrorMessage: new("")}
		switch {
		case timesRequested[name] > 1:
			out.ErrorCode, out.ErrorMessage = codeAndMessage(errUserRepeated)
		case users[name] == nil:
			out.ErrorCode, out.ErrorMessage = codeAndMessage(errNoCredential)
		default:
			for _, c := range users[name].Credentials {
				info := kmsg.DescribeUserSCRAMCredentialsResponseResultCredentialInfo{
					Mechanism:  int8(c.Mechanism),
					Iterations: int32(c.Iterations),
				}
				out.CredentialInfos = append(out.CredentialInfos, info)
			}
		}
		resp.Results = append(resp.Results, out)
	}
	return nil
}

var (
	errUserRepeated = fmt.Errorf("%w: name each user only once", kerr.DuplicateResource)
	errNoCredential = fmt.Errorf("%w: the user has no such credential", kerr.ResourceNotFound)
)

// usersWithPasswords returns the users that have SCRAM credentials, by name. It requires the given permission on the
// cluster.
func (s *session) usersWithPasswords(permission api.Permission) (map[string]*auth.User, error) {
	table, err := s.userTable(permission)
	if err != nil {
		return nil, err
	}
	users := map[string]*auth.User{}
	for _, u := range table.List() {
		if len(u.Credentials) > 0 {
			users[u.Name] = u
		}
	}
	return users, nil
}
