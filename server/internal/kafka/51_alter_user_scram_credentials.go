package kafka

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/errcode"
)

// AlterUserSCRAMCredentials sets and deletes the passwords of users, for one mechanism each. Required permission: alter
// on the cluster.
//
//   - Only a client that has authenticated with the cluster secret or admin.key can add the first user, who becomes an
//     administrator.
//   - Connections that authenticated with the old credential lose their authentication. Tokens stay valid.
//   - If Zue has derived the user's credentials from one password, setting one mechanism deletes the other.
func init() {
	register(requestType{
		key: kmsg.AlterUserSCRAMCredentials, minVersion: 0, maxVersion: 0,
		handle: reply(alterCredentials),
		// The wire format, used to estimate a request's memory before decoding it.
		// Fields: deletions, upsertions.
		layout: []field{structs(text, fixed(1)), structs(text, fixed(5), blob, blob)},
	})
}

// alterCredentials handles AlterUserSCRAMCredentials. A request may name each user once. Invalid changes fail on their
// own, and the valid ones are applied together.
func alterCredentials(
	s *session, r *kmsg.AlterUserSCRAMCredentialsRequest, resp *kmsg.AlterUserSCRAMCredentialsResponse,
) error {
	users, requestErr := s.usersWithPasswords(api.PermissionAlter)
	var changes []auth.UserChange
	errs := map[string]error{} // has a key for each user in the request
	add := func(m auth.UserChange) {
		if earlier, seen := errs[m.Name]; seen {
			errs[m.Name] = cmp.Or(earlier, errUserRepeated)
		} else {
			changes = append(changes, m)
			errs[m.Name] = cmp.Or(requestErr, checkCredentialChange(m, users[m.Name]))
		}
	}
	for _, d := range r.Deletions {
		add(auth.UserChange{Op: auth.UserDeleteCredential, Name: d.Name, Mechanism: scram.Mechanism(d.Mechanism)})
	}
	for _, u := range r.Upsertions {
		c := scram.Credential{Mechanism: scram.Mechanism(u.Mechanism), Iterations: uint32(u.Iterations), Salt: u.Salt}
		if len(u.SaltedPassword) > 0 {
			c.SetKeys(u.SaltedPassword)
		}
		add(auth.UserChange{
			Op:          auth.UserSetCredentials,
			Name:        u.Name,
			Mechanism:   c.Mechanism,
			Credentials: []scram.Credential{c},
		})
	}
	valid := slices.DeleteFunc(changes, func(m auth.UserChange) bool { return errs[m.Name] != nil })
	applyErr := s.changeUsers(valid)
	// Clients would take the original error code to mean that their own authentication had failed.
	if errors.Is(applyErr, errcode.Unauthenticated) {
		applyErr = fmt.Errorf("%w: %v", kerr.ClusterAuthorizationFailed, applyErr)
	}
	for _, name := range slices.Sorted(maps.Keys(errs)) {
		out := kmsg.AlterUserSCRAMCredentialsResponseResult{User: name}
		out.ErrorCode, out.ErrorMessage = codeAndMessage(cmp.Or(errs[name], applyErr))
		resp.Results = append(resp.Results, out)
	}
	return nil
}

// checkCredentialChange validates one deletion or upsertion of an AlterUserSCRAMCredentials request. user is nil if
// the user has no credentials yet.
func checkCredentialChange(change auth.UserChange, user *auth.User) error {
	hasName := change.Name != "" // an empty name takes precedence over other errors, and is found by Validate
	switch invalid := auth.Validate(change); {
	case hasName && !slices.Contains(scram.Mechanisms, change.Mechanism):
		return fmt.Errorf("%w: mechanism %d: must be 1 or 2", kerr.UnsupportedSaslMechanism, int8(change.Mechanism))
	case hasName && change.Op == auth.UserDeleteCredential && (user == nil || user.Credential(change.Mechanism) == nil):
		return errNoCredential
	case invalid != nil:
		return fmt.Errorf("%w: %v", kerr.UnacceptableCredential, invalid)
	case change.Op == auth.UserSetCredentials && change.Credentials[0].StoredKey == nil:
		return fmt.Errorf("%w: the salted password is empty", kerr.UnacceptableCredential)
	}
	return nil
}
