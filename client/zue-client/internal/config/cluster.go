package config

import (
	"context"
	"slices"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// cluster reads the current state. It serves one command, and holds that command's context.
type cluster struct {
	ctx     context.Context
	client  *client.Client
	timeout time.Duration // of each request, because a large apply makes many
	warn    func(format string, args ...any)

	self api.Decision // the client's user and roles, and whether it may describe the cluster
}

// prepare finds out who the client is, and lets its node catch up, so that it reads all earlier changes.
func (c *cluster) prepare() (err error) {
	ctx, cancel := context.WithTimeout(c.ctx, c.timeout)
	defer cancel()
	if _, err := c.client.Log().EndOffset(ctx); err != nil {
		return err
	}
	c.self, err = call(c, api.CanI, api.AccessQuery{Permission: api.PermissionDescribe, Resource: api.ClusterPattern})
	return err
}

func call[A, R any](c *cluster, op api.Op[A, R], argument A) (R, error) {
	ctx, cancel := context.WithTimeout(c.ctx, c.timeout)
	defer cancel()
	return client.Call(ctx, c.client, op, argument)
}

func (c *cluster) isAdministrator() bool { return slices.Contains(c.self.Roles, api.AdminRole) }

// require returns an error unless the client has a permission.
func (c *cluster) require(permission api.Permission, resource api.Pattern) error {
	d, err := call(c, api.CanI, api.AccessQuery{Permission: permission, Resource: resource.String()})
	if err != nil || d.Allowed {
		return err
	}
	return forbidden(d, permission, resource.String())
}

func forbidden(d api.Decision, permission api.Permission, resource string) error {
	message := "user " + d.User + " does not have " + permission.String() + " on " + resource + ": " + d.Reason
	return &wire.Error{Code: wire.CodeForbidden, Message: message}
}

// topics returns the topics that the client may describe, sorted by name.
func (c *cluster) topics() (all []api.Topic, err error) {
	lookup := api.TopicLookup{Usage: true}
	for {
		page, err := call(c, api.LookUpTopics, lookup)
		if err != nil {
			return nil, err
		}
		for _, t := range page.Topics {
			lookup.After = t.Name
			if len(t.Partitions) > 0 { // otherwise it was deleted meanwhile
				all = append(all, t)
			}
		}
		if !page.More || len(page.Topics) == 0 {
			return all, nil
		}
	}
}

// access returns all users and roles.
func (c *cluster) access() (users []api.User, roles []api.Role, err error) {
	if !c.self.Allowed { // the lists would succeed, but show only the client itself
		return nil, nil, forbidden(c.self, api.PermissionDescribe, api.ClusterPattern)
	}
	ctx, cancel := context.WithTimeout(c.ctx, c.timeout)
	defer cancel()
	if users, err = c.client.Users(ctx); err != nil {
		return nil, nil, err
	}
	if roles, err = c.client.Roles(ctx); err != nil {
		return nil, nil, err
	}
	// The client's own user is listed with the roles from its single sign-on, which nobody has assigned.
	assigned := map[string][]string{}
	for _, r := range roles {
		for _, name := range r.Users {
			assigned[name] = append(assigned[name], r.Name)
		}
	}
	for i := range users {
		users[i].Roles = assigned[users[i].Name]
	}
	return users, roles, nil
}

// configuredGroups returns the names of the groups that may have settings of their own.
func (c *cluster) configuredGroups() (names []string, err error) {
	var page api.GroupNames
	for {
		page, err = call(c, api.ListConfiguredGroups, api.NamePage{After: page.Next})
		if err != nil {
			return nil, err
		}
		names = append(names, page.Groups...)
		if page.Next == "" {
			return names, nil
		}
	}
}

// groupSettings returns the settings that a group overrides.
func (c *cluster) groupSettings(name string) (map[string]string, error) {
	all, err := call(c, api.DescribeGroupSettings, api.GroupName{Group: name})
	own := map[string]string{}
	for _, s := range all.Settings {
		if s.Overridden {
			own[s.Name] = s.Value
		}
	}
	return own, err
}

// subjects returns the names of the subjects that the client may describe.
func (c *cluster) subjects() (names []string, err error) {
	var page api.SubjectList
	for {
		page, err = call(c, api.ListSubjects, api.SubjectQuery{After: page.Next})
		if err != nil {
			return nil, err
		}
		for _, s := range page.Subjects {
			names = append(names, s.Name)
		}
		if page.Next == "" {
			return names, nil
		}
	}
}

// versions returns the versions of a subject that are not deleted, and the number that a new version would get.
func (c *cluster) versions(subject string) (live []api.Schema, next int32, err error) {
	described, err := call(c, api.DescribeSubject, api.SubjectName{Subject: subject})
	if err != nil && !cli.IsCode(err, wire.CodeUnknownSchema) {
		return nil, 0, err
	}
	next = 1
	for _, v := range described.Versions {
		next = v.Version + 1
		if v.Deleted {
			continue
		}
		s, err := call(c, api.GetSchemaVersion, api.VersionQuery{Subject: subject, Version: v.Version, Imports: true})
		if err != nil {
			return nil, 0, err
		}
		live = append(live, s)
	}
	return live, next, nil
}
