package config

import (
	"fmt"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
)

// scope lists the names and the prefixes, such as "payments.*", of what a file is responsible for.
//
// Everything has one name that decides whose it is, so that the files of two teams never undo each other. For an ACL it
// is the name of the resource, and for a user's role it is the name of the role, because access is granted by the owner
// of what is accessed.
type scope []string

// wholeCluster is the name of what belongs to no team, such as the cluster's settings. Only the scope "*" covers it.
const wholeCluster = "*"

// check returns an error for an entry that is neither a name nor a prefix.
func (s scope) check() error {
	for _, entry := range s {
		if entry == "" || strings.Contains(strings.TrimSuffix(entry, "*"), "*") {
			return fmt.Errorf("scope %q: must be a name, a prefix followed by *, or * for the whole cluster", entry)
		}
		if strings.HasSuffix(entry, ".") { // as a quota's prefix is written
			return fmt.Errorf("scope %q: write %s* for a prefix", entry, entry)
		}
	}
	return nil
}

// covers reports whether a name, or all of a prefix that is followed by *, is in the scope.
func (s scope) covers(name string) bool {
	return slices.ContainsFunc(s, func(entry string) bool {
		prefix, isPrefix := strings.CutSuffix(entry, "*")
		return entry == name || isPrefix && strings.HasPrefix(name, prefix)
	})
}

// admits is like covers, but a file without a scope admits everything.
func (s scope) admits(name string) bool { return s == nil || s.covers(name) }

// nameOfACL returns the name that decides whether an ACL is in a scope.
func nameOfACL(a api.ACL) string {
	p := api.ParsePattern(a.Pattern)
	switch {
	case p.Type == api.ClusterResource:
		return wholeCluster
	case p.Prefixed:
		return p.Name + "*"
	}
	return p.Name
}

// nameOfQuota returns the name that decides whether a quota is in a scope.
func nameOfQuota(e api.QuotaEntity) string {
	switch {
	case e.Prefix != "":
		return e.Prefix + "*"
	case e.User != "":
		return e.User
	}
	return e.ClientID
}
