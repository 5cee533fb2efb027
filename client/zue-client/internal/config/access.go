package config

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
)

// accessPlanner plans the changes of users, roles and ACLs.
type accessPlanner struct {
	plan *plan
	// roles exist before or after the apply.
	roles map[string]bool
}

func planAccess(p *plan) error {
	users, roles, err := p.cluster.access()
	if err != nil {
		return err
	}
	a := &accessPlanner{plan: p, roles: map[string]bool{}}
	a.planRoles(roles)
	wanted, names := map[string]user{}, []string{}
	for _, u := range p.want.Users {
		all, listed := wanted[u.Name]
		if !listed {
			names = append(names, u.Name)
		}
		if !listed || u.hasPassword() {
			all.place, all.Name, all.PasswordFile, all.PasswordEnv = u.place, u.Name, u.PasswordFile, u.PasswordEnv
		}
		all.Roles = append(all.Roles, u.Roles...)
		all.ACLs = append(all.ACLs, u.ACLs...)
		wanted[u.Name] = all
	}
	current := map[string]api.User{}
	for _, u := range users {
		current[u.Name] = u
		if _, listed := wanted[u.Name]; !listed {
			names = append(names, u.Name)
		}
	}
	for _, name := range names {
		want, listed := wanted[name]
		want.Name = name
		if !listed && !isExternal(name) && p.prunes(usersSection, name, "user "+name) {
			a.add(unassignRoles, place{}, "", "delete user "+name+", with its ACLs, tokens and quotas",
				api.UserChange{Op: api.DeleteUser.Name, User: name})
			continue
		}
		a.planUser(want, current[name])
	}
	if len(users) == 0 && len(p.steps) > 0 {
		a.chooseFirstUser(wanted)
	}
	a.checkLockout()
	return nil
}

// isExternal reports whether a name stands for users that nobody adds: those from single sign-on, those with the
// subject of a certificate as their name, or everyone.
func isExternal(name string) bool {
	return strings.HasPrefix(name, api.SSOPrefix) || strings.Contains(name, "=") || name == api.Everyone
}

func (a *accessPlanner) add(in phase, at place, unit, text string, change api.UserChange) {
	a.plan.add(step{Change: text, phase: in, at: at, unit: unit, access: &change})
}

func (a *accessPlanner) planRoles(current []api.Role) {
	wanted, have, names := map[string][]acl{}, map[string][]api.ACL{}, []string{}
	for _, r := range a.plan.want.Roles {
		wanted[r.Name] = append(wanted[r.Name], r.ACLs...)
		names = append(names, r.Name)
	}
	for _, r := range current {
		have[r.Name] = r.ACLs
		names = append(names, r.Name)
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		a.roles[name] = true
		a.planACLs(rolesSection, api.RolePrincipal+name, wanted[name], have[name], addDenies)
	}
}

// planACLs plans the changes of a principal's ACLs, and adds its deny ACLs in the given phase.
func (a *accessPlanner) planACLs(s section, principal string, want []acl, have []api.ACL, denyPhase phase) {
	addPhase, removePhase := addUserACLs, removeUserACLs
	if s == rolesSection || principal == api.UserPrincipal+api.Everyone {
		addPhase, removePhase = widenRoles, narrowRoles
	}
	exists, wanted := map[api.ACL]bool{}, map[api.ACL]bool{}
	for _, x := range have {
		exists[x] = true
	}
	for _, listed := range want {
		x := listed.Canonical()
		isNew := !exists[x] && !wanted[x]
		wanted[x] = true
		if !isNew {
			continue
		}
		in, unit := addPhase, ""
		if x.Deny {
			in = denyPhase
		}
		if in == assignRoles || in == unassignRoles {
			unit = principal
		}
		a.add(in, listed.place, unit, fmt.Sprintf("add ACL for %s: %s", principal, x),
			api.UserChange{Op: api.CreateACLs.Name, Principal: principal, ACL: x})
	}
	for _, x := range have {
		if wanted[x] || !a.plan.prunes(s, nameOfACL(x), fmt.Sprintf("the ACL of %s: %s", principal, x)) {
			continue
		}
		in := removePhase
		if x.Deny {
			in = removeDenies
		}
		a.add(in, place{}, "", fmt.Sprintf("remove ACL of %s: %s", principal, x),
			api.UserChange{Op: api.DeleteACLs.Name, Principal: principal, ACL: x})
	}
}

// planUser plans the changes of a user. have is zero if the cluster does not know the user.
func (a *accessPlanner) planUser(want user, have api.User) {
	principal := api.UserPrincipal + want.Name
	// The server refuses deny ACLs for unknown users and for administrators, so they join the step that ends that
	// state.
	denyPhase := addDenies
	switch {
	case isExternal(want.Name) && want.hasPassword():
		a.plan.problems.add(want.errorf("user %s cannot have a password", want.Name))
	case have.Name == "" && !isExternal(want.Name):
		denyPhase = assignRoles
		a.addUser(want)
	}
	for _, role := range have.Roles {
		if !slices.Contains(want.Roles, role) && a.plan.prunes(usersSection, role, "role "+role+" of "+want.Name) {
			a.add(unassignRoles, want.place, principal, fmt.Sprintf("take role %s from %s", role, want.Name),
				api.UserChange{Op: api.UnassignRole.Name, User: want.Name, Role: role})
			if role == api.AdminRole {
				denyPhase = unassignRoles
			}
		}
	}
	a.planACLs(usersSection, principal, want.ACLs, have.ACLs, denyPhase)
	for _, role := range slices.Compact(slices.Sorted(slices.Values(want.Roles))) {
		if slices.Contains(have.Roles, role) {
			continue
		}
		if !a.roles[role] && !strings.HasPrefix(role, api.SSOPrefix) {
			a.plan.problems.add(want.errorf("role %s does not exist: list it under roles", role))
		}
		a.add(assignRoles, want.place, principal, fmt.Sprintf("assign role %s to %s", role, want.Name),
			api.UserChange{Op: api.AssignRole.Name, User: want.Name, Role: role})
	}
}

// unknownPassword returns the credentials of a password that nobody knows.
var unknownPassword = sync.OnceValue(func() []scram.Credential { return scram.NewCredentials(rand.Text()) })

func (a *accessPlanner) addUser(u user) {
	if !a.plan.want.ownUsers[u.Name] {
		a.plan.problems.add(u.errorf("user %s does not exist, and is outside the file's scope", u.Name))
	}
	text := "add user " + u.Name
	change := api.UserChange{Op: api.AddUser.Name, User: u.Name, Credentials: unknownPassword()}
	if !u.hasPassword() {
		text += ", without a usable password"
	} else if password, err := u.password(); err != nil {
		a.plan.problems.add(u.errorf("user %s: %w", u.Name, err))
	} else {
		change.Credentials = scram.NewCredentials(password)
	}
	a.add(assignRoles, u.place, api.UserPrincipal+u.Name, text, change)
}

func (u user) hasPassword() bool { return u.PasswordFile != "" || u.PasswordEnv != "" }

// password reads the password of a new user.
func (u user) password() (password string, err error) {
	if u.PasswordFile != "" {
		password, err = program.FirstLine(u.resolve(u.PasswordFile), "\r\n")
	} else if password = os.Getenv(u.PasswordEnv); password == "" {
		err = fmt.Errorf("the variable %s is not set", u.PasswordEnv)
	}
	return password, cmp.Or(err, program.CheckPassword(password))
}

// chooseFirstUser moves the addition of an administrator to the front, because the first user becomes one anyway.
func (a *accessPlanner) chooseFirstUser(wanted map[string]user) {
	for _, s := range a.plan.steps {
		u := wanted[s.access.User]
		if s.access.Op == api.AddUser.Name && u.hasPassword() && slices.Contains(u.Roles, api.AdminRole) {
			s.phase = addFirstUser
			return
		}
	}
	a.plan.problems.add(errors.New("the cluster has no users yet, so the files need one with a password and the role " +
		api.AdminRole))
}

// checkLockout refuses the steps after which the client might be unable to finish or to undo the apply.
func (a *accessPlanner) checkLockout() {
	c := a.plan.cluster
	own := []string{api.UserPrincipal + c.self.User, api.UserPrincipal + api.Everyone}
	for _, role := range c.self.Roles {
		own = append(own, api.RolePrincipal+role)
	}
	for _, s := range a.plan.steps {
		m := s.access
		isSelf := m.User != "" && m.User == c.self.User
		locksOut := isSelf && (m.Op == api.DeleteUser.Name || m.Op == api.UnassignRole.Name && m.Role == api.AdminRole)
		if !c.isAdministrator() {
			narrows := m.ACL.Deny == (m.Op == api.CreateACLs.Name)
			onCluster := api.ParsePattern(m.ACL.Pattern).Type == api.ClusterResource
			locksOut = isSelf || narrows && onCluster && slices.Contains(own, m.Principal)
		}
		if locksOut {
			a.plan.problems.add(s.at.errorf("%s: this could lock out %s, who applies the files: "+
				"list the user as it is, or let another administrator apply them", s.Change, c.self.User))
		}
	}
}

func planQuotas(p *plan) error {
	list, err := call(p.cluster, api.ListQuotas, api.None{})
	if err != nil {
		return err
	}
	set := func(at place, q api.Quota, old int64) {
		text := fmt.Sprintf("set quota of %s: %s", q.QuotaEntity, formatQuota(q.Name, q.Value, old))
		if q.Value == 0 {
			text = fmt.Sprintf("remove quota of %s: %s", q.QuotaEntity, formatQuota(q.Name, old, 0))
		}
		p.add(step{Change: text, phase: setQuotas, at: at, access: &api.UserChange{Op: api.SetQuotas.Name, Quota: q}})
	}
	have := map[api.Quota]int64{} // the keys have the value 0
	for _, q := range list.Quotas {
		have[api.Quota{QuotaEntity: q.QuotaEntity, Name: q.Name}] = q.Value
	}
	for _, want := range p.want.Quotas {
		q := api.Quota{QuotaEntity: want.QuotaEntity, Name: want.Name}
		old := have[q]
		delete(have, q)
		number, err := units.ParseSetting(string(q.Name), want.Value.text)
		if err != nil {
			p.problems.add(want.Value.errorf("%s %q: %w", q.Name, want.Value.text, err))
			continue
		}
		q.Value, _ = strconv.ParseInt(number, 10, 64) // ParseSetting has formatted it
		p.quotas = append(p.quotas, q)
		if q.Value != old {
			set(want.place, q, old)
		}
	}
	for _, q := range list.Quotas {
		removal := api.Quota{QuotaEntity: q.QuotaEntity, Name: q.Name}
		switch _, omitted := have[removal]; {
		case omitted && p.prunes(quotasSection, nameOfQuota(q.QuotaEntity), "a quota of "+q.QuotaEntity.String()):
			set(place{}, removal, q.Value)
		case omitted:
			p.quotas = append(p.quotas, q.Quota)
		}
	}
	return nil
}

// formatQuota returns text such as "partitions=200 (was 100)".
func formatQuota(name api.QuotaName, limit, old int64) string {
	text := string(name) + "=" + units.Setting(string(name), strconv.FormatInt(limit, 10))
	if old != 0 {
		text += " (was " + units.Setting(string(name), strconv.FormatInt(old, 10)) + ")"
	}
	return text
}
