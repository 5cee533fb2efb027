package config

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// export returns the file that describes what is within a scope, or everything if the scope is nil. From a scope, it
// omits a section that it may not read completely, so that applying the file does not prune that section.
func export(c *cluster, within scope) (*file, error) {
	f := &file{Scope: within}
	if within == nil && c.isAdministrator() { // others may not see everything that they would then be responsible for
		f.Scope = scope{wholeCluster}
	}
	for _, part := range []struct {
		what   string
		export func(*cluster, *file) error
	}{
		{"settings of the cluster", exportClusterSettings},
		{"topics", exportTopics},
		{"users and roles", exportAccess},
		{"quotas", exportQuotas},
		{"settings of groups", exportGroups},
		{"schemas", exportSchemas},
	} {
		switch err := part.export(c, f); {
		case cli.IsCode(err, wire.CodeForbidden) && within == nil:
			return nil, fmt.Errorf("user %s may not see all %s: ask an administrator, or export a part with --scope",
				c.self.User, part.what)
		case cli.IsCode(err, wire.CodeForbidden):
			c.warn("the %s are left out, because user %s may not see all of them", part.what, c.self.User)
		case err != nil:
			return nil, fmt.Errorf("read the %s: %w", part.what, err)
		}
	}
	return f, nil
}

func exportClusterSettings(c *cluster, f *file) error {
	if !f.Scope.admits(wholeCluster) {
		return nil
	}
	list, err := call(c, api.ListConfig, api.None{})
	if err != nil {
		return err
	}
	f.Settings = settings{}
	for _, s := range list.Settings {
		if s.Suspended != "" {
			c.warn("%s=%s is left out, because it is suspended since a restore", s.Name, s.Suspended)
		} else if s.Source == api.FromStore {
			f.Settings[s.Name] = value{text: s.Value}
		}
	}
	return nil
}

func exportTopics(c *cluster, f *file) error {
	all, err := c.topics()
	if err != nil {
		return err
	}
	f.Topics = []topic{}
	for _, t := range all {
		exported := topic{Name: t.Name, Partitions: int32(len(t.Partitions)), Settings: exportSettings(overrides(t))}
		isUntouched := t.Name == defaultTopic && exported.Partitions == 1 && exported.Settings == nil
		if isUntouched || wire.ReservedTopic(t.Name) || !f.Scope.admits(t.Name) {
			continue
		}
		if !slices.ContainsFunc(t.Settings, func(s api.Setting) bool { return s.Name == "cleanup.policy" }) {
			return fmt.Errorf("user %s does not have describe-configs on %s", c.self.User, t.Name)
		}
		f.Topics = append(f.Topics, exported)
	}
	return nil
}

func exportAccess(c *cluster, f *file) error {
	users, roles, err := c.access()
	if err != nil {
		return err
	}
	within := func(all []api.ACL) (acls []acl) {
		for _, a := range all {
			if f.Scope.admits(nameOfACL(a)) {
				acls = append(acls, acl{ACL: a})
			}
		}
		return acls
	}
	f.Roles, f.Users = []role{}, []user{}
	for _, r := range roles {
		isBuiltIn := r.Name == api.AdminRole || r.Name == api.MonitorRole
		if acls := within(r.ACLs); acls != nil || !isBuiltIn && f.Scope.admits(r.Name) {
			f.Roles = append(f.Roles, role{Name: r.Name, ACLs: acls})
		}
	}
	for _, u := range users {
		exported := user{Name: u.Name, ACLs: within(u.ACLs)}
		for _, name := range u.Roles {
			if f.Scope.admits(name) {
				exported.Roles = append(exported.Roles, name)
			}
		}
		if exported.ACLs != nil || exported.Roles != nil || f.Scope.admits(u.Name) {
			f.Users = append(f.Users, exported)
		}
	}
	return nil
}

func exportQuotas(c *cluster, f *file) error {
	list, err := call(c, api.ListQuotas, api.None{})
	if err != nil {
		return err
	}
	f.Quotas = []quota{}
	for _, q := range list.Quotas {
		if f.Scope.admits(nameOfQuota(q.QuotaEntity)) {
			limit := value{text: units.Setting(string(q.Name), strconv.FormatInt(q.Value, 10))}
			f.Quotas = append(f.Quotas, quota{QuotaEntity: q.QuotaEntity, Name: q.Name, Value: limit})
		}
	}
	return nil
}

func exportGroups(c *cluster, f *file) error {
	names, err := c.configuredGroups()
	if err != nil {
		return err
	}
	groups := []group{}
	for _, name := range names {
		if !f.Scope.admits(name) {
			continue
		}
		own, err := c.groupSettings(name)
		if err != nil {
			return err
		}
		groups = append(groups, group{Name: name, Settings: exportSettings(own)})
	}
	f.Groups = groups
	return nil
}

func exportSchemas(c *cluster, f *file) error {
	ownSettings := func(subject string) (schemaSettings, error) {
		s, err := call(c, api.GetSchemaSettings, api.SchemaScope{Subject: subject})
		return schemaSettings{Compatibility: s.Own.Compatibility, Normalize: s.Own.Normalize}, err
	}
	if f.Scope.covers(wholeCluster) {
		registry, err := ownSettings("")
		if err != nil {
			return err
		}
		f.SchemaSettings = &registry
	}
	names, err := c.subjects()
	if err != nil {
		return err
	}
	subjects := []subject{}
	for _, name := range names {
		if !f.Scope.admits(name) {
			continue
		}
		exported := subject{Name: name}
		if exported.schemaSettings, err = ownSettings(name); err != nil {
			return err
		}
		live, _, err := c.versions(name)
		if err != nil {
			return err
		}
		if len(live) > 0 && int(live[len(live)-1].Version) != len(live) {
			c.warn("subject %s has deleted versions: in another cluster, the others get new numbers, "+
				"so check the references to them", name)
		}
		for _, v := range live {
			exported.Versions = append(exported.Versions,
				version{Type: v.Type, Schema: v.Text, References: v.References, Metadata: v.Metadata})
		}
		subjects = append(subjects, exported)
	}
	f.Subjects = subjects
	return nil
}
