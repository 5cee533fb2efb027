package config

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// phase orders the steps of a plan. Wherever an apply stops, each request that the cluster allows is one that it
// allowed before the apply or will allow after it.
//
// That holds because all old and new deny ACLs are in place from the first phase to the last, and because nobody ever
// combines an old role with the role's new ACLs, or a new role with its old ACLs.
type phase int

const (
	addFirstUser phase = iota // a cluster without users refuses all other changes of access
	addDenies
	narrowRoles  // also the ACLs of "*", which is like a role of everybody
	deleteTopics // before a new ACL can open them, and so that their partitions no longer count towards a quota
	assignRoles  // also adds users
	addUserACLs  // before the removals, because a user without a password exists only while it has an ACL or a role
	removeUserACLs
	unassignRoles // also deletes users
	widenRoles
	setQuotas
	changeSchemas // before the topics that validate their records with them
	createTopics
	alterTopics // a topic gets its own retention before the cluster's default shrinks
	growTopics
	changeSettings
	resetRetentions // and loses its own retention only after the cluster's default has grown
	changeGroups
	removeDenies
)

// step is one change. It has exactly one of access, topic and run.
type step struct {
	Change  string `json:"change"`
	Deletes string `json:"deletes,omitempty"` // what is lost, in words; such a step needs consent

	phase    phase
	at       place
	settings settings // of the file's item, to find the line that a refusal is about

	access *api.UserChange
	// unit joins consecutive steps that must take effect at one instant. For example, of two roles each may deny what
	// the other allows.
	unit  string
	topic *api.TopicChange
	run   func() error
}

// refused returns the error for a step that the server refuses.
func (s *step) refused(err error) error {
	if refusal, ok := errors.AsType[*wire.Error](err); ok {
		return s.settings.placeOf(refusal.Message, s.at).errorf("%s: %s", s.Change, refusal.Message)
	}
	return s.at.errorf("%s: %w", s.Change, err)
}

// options are the flags of "config apply" that affect the plan.
type options struct{ prune, allowDeletion bool }

// plan is the list of steps that make a cluster match the files.
type plan struct {
	options
	cluster *cluster
	want    *desired

	steps    []*step
	kept     []string // what only --prune would remove, such as "topic orders"
	problems problems

	quotas []api.Quota // those that will apply afterwards, if the files have quotas
	// changesDefaults says that the cluster's settings may give topics another default retention.
	changesDefaults bool
}

// newPlan compares the files with the cluster, and checks each step. It changes nothing.
func newPlan(c *cluster, want *desired, o options) (*plan, error) {
	p := &plan{options: o, cluster: c, want: want}
	for _, part := range []struct {
		sections []section
		plan     func(*plan) error
	}{
		{[]section{usersSection, rolesSection}, planAccess},
		{[]section{quotasSection}, planQuotas},
		{[]section{settingsSection}, planSettings},
		{[]section{topicsSection}, planTopics}, // depends on the quotas and the settings
		{[]section{groupsSection}, planGroups},
		{[]section{subjectsSection, schemaSettingsSection}, planSchemas},
	} {
		if i := slices.IndexFunc(part.sections, want.has); i >= 0 {
			if err := part.plan(p); err != nil {
				return nil, fmt.Errorf("compare the section %s with the cluster: %w", part.sections[i], err)
			}
		}
	}
	slices.SortStableFunc(p.steps, func(a, b *step) int { return cmp.Compare(a.phase, b.phase) })
	if err := cmp.Or(p.checkAccess(), p.checkTopics()); err != nil {
		return nil, fmt.Errorf("check the plan: %w", err)
	}
	return p, p.problems.err()
}

func (p *plan) add(s step) { p.steps = append(p.steps, &s) }

// hasPhase reports whether the plan has a step in a phase.
func (p *plan) hasPhase(wanted phase) bool {
	return slices.ContainsFunc(p.steps, func(s *step) bool { return s.phase == wanted })
}

// prunes reports whether to remove something that the files omit. name decides whether it is in a section's scope,
// and what describes it.
func (p *plan) prunes(s section, name, what string) bool {
	if !p.want.scopes[s].covers(name) {
		return false
	}
	if !p.prune {
		p.kept = append(p.kept, what)
	}
	return p.prune
}

// check records the server's refusal of a step's dry run as a problem. It returns all other errors.
func (p *plan) check(s *step, err error) error {
	if !isRefusal(err) {
		return err
	}
	p.problems.add(s.refused(err))
	return nil
}

// isRefusal reports whether the server has judged a request, as opposed to failing to serve it.
func isRefusal(err error) bool {
	refusal, ok := errors.AsType[*wire.Error](err)
	return ok && !slices.Contains([]wire.Code{
		wire.CodeOverloaded, wire.CodeNotLeader, wire.CodeQuorumFailed, wire.CodeIOError, wire.CodeUnauthenticated,
	}, refusal.Code)
}

// problems are the reasons why files cannot be applied.
type problems []error

func (p *problems) add(err error) { *p = append(*p, err) }

func (p problems) err() error {
	if len(p) == 0 {
		return nil
	}
	return p
}

// Error implements error.
func (p problems) Error() string {
	return "found " + units.Count(len(p), "problem") + ", so nothing was changed"
}
