package config

import (
	"maps"
	"slices"
	"strings"
)

// section is a top-level key of a file.
type section string

const (
	settingsSection       section = "settings"
	topicsSection         section = "topics"
	rolesSection          section = "roles"
	usersSection          section = "users"
	quotasSection         section = "quotas"
	groupsSection         section = "groups"
	schemaSettingsSection section = "schema_settings"
	subjectsSection       section = "subjects"
)

// desired is the state that all files together describe.
type desired struct {
	file // a user or a role can occur several times, because several teams can grant it something
	// scopes has an entry for each section that a file has, with the scopes of those files.
	scopes map[section]scope
	// ownUsers are the users that a file lists within its scope, and that may therefore be added.
	ownUsers map[string]bool

	declared map[string]place // by a description such as `topic "orders"`
	problems problems
}

// merge combines files. It fails if they contradict each other, or if one declares something outside its scope, where
// deleting the line would have no effect.
func merge(files []*file, prune bool) (*desired, error) {
	d := &desired{scopes: map[section]scope{}, ownUsers: map[string]bool{}, declared: map[string]place{}}
	d.Settings = settings{}
	for _, f := range files {
		if err := f.Scope.check(); err != nil {
			d.problems.add(f.errorf("%w", err))
		}
		if prune && len(f.Scope) == 0 {
			d.problems.add(f.errorf(`--prune needs a scope in each file, such as ["payments.*"], or ["*"] for all`))
		}
		d.addSections(f)
		d.addAccess(f)
	}
	return d, d.problems.err()
}

// has reports whether any file has a section.
func (d *desired) has(s section) bool {
	_, found := d.scopes[s]
	return found
}

func (d *desired) addSections(f *file) {
	for s, present := range map[section]bool{
		settingsSection: f.Settings != nil, topicsSection: f.Topics != nil, rolesSection: f.Roles != nil,
		usersSection: f.Users != nil, quotasSection: f.Quotas != nil, groupsSection: f.Groups != nil,
		schemaSettingsSection: f.SchemaSettings != nil, subjectsSection: f.Subjects != nil,
	} {
		if present {
			d.scopes[s] = append(d.scopes[s], f.Scope...)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(f.Settings)) {
		d.declare(f, f.Settings[name].place, "the cluster's setting "+name, wholeCluster)
		d.Settings[name] = f.Settings[name]
	}
	for _, t := range f.Topics {
		d.declare(f, t.place, "topic "+t.Name, t.Name)
		d.Topics = append(d.Topics, t)
	}
	for _, q := range f.Quotas {
		if len(q.Prefix) > 1 {
			q.Prefix = strings.TrimSuffix(q.Prefix, "*") // as a prefix is written in an ACL
		}
		d.declare(f, q.place, "quota "+string(q.Name)+" of "+q.QuotaEntity.String(), nameOfQuota(q.QuotaEntity))
		d.Quotas = append(d.Quotas, q)
	}
	for _, g := range f.Groups {
		d.declare(f, g.place, "group "+g.Name, g.Name)
		d.Groups = append(d.Groups, g)
	}
	if f.SchemaSettings != nil {
		d.declare(f, f.SchemaSettings.place, string(schemaSettingsSection), wholeCluster)
		d.SchemaSettings = f.SchemaSettings
	}
	for _, s := range f.Subjects {
		d.declare(f, s.place, "subject "+s.Name, s.Name)
		d.Subjects = append(d.Subjects, s)
	}
}

func (d *desired) addAccess(f *file) {
	var acls []acl
	for _, r := range f.Roles {
		acls = append(acls, r.ACLs...)
		d.Roles = append(d.Roles, r)
	}
	for _, u := range f.Users {
		if u.PasswordFile != "" {
			d.declare(f, u.place, "the password of user "+u.Name, u.Name)
		}
		if u.PasswordEnv != "" {
			d.declare(f, u.place, "the password of user "+u.Name, u.Name)
		}
		for _, name := range u.Roles {
			d.checkScope(f, u.place, "role "+name, name)
		}
		acls = append(acls, u.ACLs...)
		d.Users = append(d.Users, u)
		if f.Scope.admits(u.Name) {
			d.ownUsers[u.Name] = true
		}
	}
	for _, a := range acls {
		d.checkScope(f, a.place, "the ACL "+a.ACL.String(), nameOfACL(a.ACL))
	}
}

// declare records something that may occur only once in all files. name decides whether it is in the file's scope.
func (d *desired) declare(f *file, at place, what, name string) {
	if first, twice := d.declared[what]; twice {
		d.problems.add(at.errorf("%s is already declared at %s", what, first))
	}
	d.declared[what] = at
	d.checkScope(f, at, what, name)
}

func (d *desired) checkScope(f *file, at place, what, name string) {
	if !f.Scope.admits(name) {
		d.problems.add(at.errorf("%s is outside the file's scope %q: add %q to the scope, or move it to another file",
			what, f.Scope, name))
	}
}
