package admin

import (
	"cmp"
	"reflect"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
)

// changeMany implements [api.ChangeUsers].
func (us *Users) changeMany(c *broker.Caller, in api.UserChanges) (done api.None, err error) {
	changes := make([]auth.UserChange, len(in.Changes))
	for i := range changes {
		if changes[i], err = userChangeOf(in.Changes[i]); err != nil {
			return done, err
		}
	}
	if in.DryRun {
		return done, us.tryChanges(c, changes)
	}
	return done, us.Change(c, changes...)
}

// userChangeOf converts a change from its API form. It refuses members that the operation would ignore.
func userChangeOf(in api.UserChange) (change auth.UserChange, err error) {
	used := api.UserChange{Op: in.Op}
	switch in.Op {
	case api.AddUser.Name:
		change.Op, used.User, used.Credentials = auth.UserAdd, in.User, in.Credentials
	case api.DeleteUser.Name:
		change.Op, used.User = auth.UserDelete, in.User
	case api.AssignRole.Name:
		change.Op, used.User, used.Role = auth.AssignRole, in.User, in.Role
	case api.UnassignRole.Name:
		change.Op, used.User, used.Role = auth.UnassignRole, in.User, in.Role
	case api.CreateACLs.Name:
		change.Op, used.Principal, used.ACL = auth.CreateACL, in.Principal, in.ACL
	case api.DeleteACLs.Name:
		change.Op, used.Principal, used.ACL = auth.DeleteACL, in.Principal, in.ACL
	case api.SetQuotas.Name:
		change.Op, used.Quota = auth.SetQuota, in.Quota
	}
	if !reflect.DeepEqual(used, in) {
		return change, errcode.New(errcode.Contradiction, "a change with the op %s has a member of another op", in.Op)
	}
	change.Name, change.Credentials, change.Role = in.User, in.Credentials, in.Role
	change.ACL, change.Quota = in.ACL, in.Quota
	if change.Op == auth.CreateACL || change.Op == auth.DeleteACL {
		change.Principal, err = auth.ParsePrincipal(in.Principal)
	}
	return change, err
}

// tryChanges returns the error that [Users.Change] would return now, but changes nothing.
func (us *Users) tryChanges(c *broker.Caller, changes []auth.UserChange) error {
	b := us.broker
	for _, m := range changes {
		if err := cmp.Or(c.CheckChange(m, c.Author()), auth.Validate(m)); err != nil {
			return err
		}
	}
	if err := us.keys.CheckStrong(); err != nil && !b.Cluster.Alone() {
		return err
	}
	leave, err := c.Meter.EnterChange()
	if err != nil {
		return err
	}
	defer leave()
	_, err = b.Users.DryRun(b.Limits.Stopping, changes, *c.Author())
	return err
}
