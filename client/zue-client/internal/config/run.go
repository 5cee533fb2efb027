package config

import (
	"errors"
	"slices"
	"sort"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// batchSize is the number of changes, and of their settings, after which a request ends. It is half of what the server
// accepts, which leaves room for the rest of a unit, and for what a dry run repeats from earlier requests.
const batchSize = 5000

// batches divides steps into requests of about size changes.
func batches(steps []*step, size int) (all [][]*step) {
	weight := 0
	for i, s := range steps {
		if i == 0 || !canShareRequest(steps[i-1], s) || weight >= size && (s.unit == "" || s.unit != steps[i-1].unit) {
			all = append(all, nil)
			weight = 0
		}
		all[len(all)-1] = append(all[len(all)-1], s)
		weight++
		if s.topic != nil {
			weight += len(s.topic.Settings)
		}
	}
	return all
}

// canShareRequest reports whether one operation can make both steps. A request can change each topic only once, and so
// does each phase.
func canShareRequest(a, b *step) bool {
	return a.access != nil && b.access != nil || a.topic != nil && b.topic != nil && a.phase == b.phase
}

// run makes the steps of one batch.
func (p *plan) run(batch []*step) error {
	switch first := batch[0]; {
	case first.run != nil:
		if err := first.run(); err != nil {
			return first.at.errorf("%s: %w", first.Change, err)
		}
		return nil
	case first.topic != nil:
		refused, err := p.changeTopics(batch, false)
		if len(refused) > 0 {
			return batch[refused[0].Index].refused(&wire.Error{Code: refused[0].Code, Message: refused[0].Message})
		}
		return err
	}
	return p.changeAccess(batch, false)
}

func (p *plan) changeTopics(batch []*step, dryRun bool) ([]api.RefusedChange, error) {
	request := api.TopicChanges{DryRun: dryRun}
	for _, s := range batch {
		request.Changes = append(request.Changes, *s.topic)
	}
	result, err := call(p.cluster, api.ChangeTopics, request)
	isUnknown := func(r api.RefusedChange) bool { return r.Index < 0 || r.Index >= len(batch) }
	if slices.ContainsFunc(result.Refused, isUnknown) {
		return nil, errors.New("the server refuses a change that was not requested")
	}
	return result.Refused, err
}

func (p *plan) changeAccess(batch []*step, dryRun bool) error {
	request := api.UserChanges{DryRun: dryRun}
	for _, s := range batch {
		request.Changes = append(request.Changes, *s.access)
	}
	_, err := call(p.cluster, api.ChangeUsers, request)
	return err
}

// checkTopics lets the server check the steps that change topics.
func (p *plan) checkTopics() error {
	// The server judges by the current quotas and partitions. If those change first, planTopics has checked them.
	quotasMayDiffer := p.hasPhase(setQuotas) || p.hasPhase(deleteTopics)
	steps := slices.DeleteFunc(slices.Clone(p.steps), func(s *step) bool { return s.topic == nil })
	for _, batch := range batches(steps, batchSize) {
		refused, err := p.changeTopics(batch, true)
		if isRefusal(err) { // a missing permission refuses the whole request
			return p.blame(batch, func(some []*step) error {
				_, err := p.changeTopics(some, true)
				return err
			})
		}
		if err != nil {
			return err
		}
		for _, r := range refused {
			if r.Code != wire.CodeQuotaExceeded || !quotasMayDiffer {
				p.problems.add(batch[r.Index].refused(&wire.Error{Code: r.Code, Message: r.Message}))
			}
		}
	}
	return nil
}

// checkAccess lets the server check the steps that change users, roles, ACLs and quotas.
func (p *plan) checkAccess() error {
	steps := slices.DeleteFunc(slices.Clone(p.steps), func(s *step) bool { return s.access == nil })
	checked := 0
	for _, batch := range batches(steps, batchSize) {
		earlier := prerequisites(steps[:checked], batch)
		try := func(some []*step) error { return p.changeAccess(slices.Concat(earlier, some), true) }
		switch err := try(batch); {
		case isRefusal(err):
			return p.blame(batch, try)
		case err != nil:
			return err
		}
		checked += len(batch)
	}
	return nil
}

// prerequisites returns the earlier steps without which the dry run of a batch would fail: those that add its users,
// and those that make new administrators.
func prerequisites(earlier, batch []*step) []*step {
	needed := map[string]bool{}
	for _, s := range batch {
		needed[s.access.User] = true
		needed[s.access.Quota.User] = true
		needed[strings.TrimPrefix(s.access.Principal, api.UserPrincipal)] = true
	}
	makesAdministrator := func(s *step) bool { return s.phase == assignRoles && s.access.Role == api.AdminRole }
	for _, s := range earlier {
		if makesAdministrator(s) || s.phase == addFirstUser {
			needed[s.access.User] = true
		}
	}
	return slices.DeleteFunc(slices.Clone(earlier), func(s *step) bool {
		return !makesAdministrator(s) && (s.access.Op != api.AddUser.Name || !needed[s.access.User])
	})
}

// blame finds the first step for which the server refuses a batch as a whole, and records the problem.
func (p *plan) blame(batch []*step, try func([]*step) error) error {
	i := sort.Search(len(batch)-1, func(i int) bool { return try(batch[:i+1]) != nil })
	err := try(batch[:i+1])
	if err == nil {
		return errors.New("the cluster has changed meanwhile: try again")
	}
	return p.check(batch[i], err)
}
