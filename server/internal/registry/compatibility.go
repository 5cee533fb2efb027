package registry

import (
	"fmt"
	"slices"
	"strings"

	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/errcode"
)

// level is what a compatibility level demands of a new schema.
type level struct {
	backward   bool // it can read the records of the old schema
	forward    bool // the old schema can read its records
	transitive bool // that holds for all versions, not only for the latest
}

const defaultLevel = "BACKWARD"

var levels = map[string]level{
	"NONE":                {},
	"BACKWARD":            {backward: true},
	"BACKWARD_TRANSITIVE": {backward: true, transitive: true},
	"FORWARD":             {forward: true},
	"FORWARD_TRANSITIVE":  {forward: true, transitive: true},
	"FULL":                {backward: true, forward: true},
	"FULL_TRANSITIVE":     {backward: true, forward: true, transitive: true},
}

// Comparison asks whether a candidate can read the records of an old version, or the other way round.
type Comparison struct {
	Old      *Version
	backward bool
}

// comparisonKey determines the result of a comparison for one candidate.
type comparisonKey struct {
	old      digest
	backward bool
}

func (c Comparison) key() comparisonKey { return comparisonKey{c.Old.schema.Digest, c.backward} }

// Comparisons returns the comparisons that the subject's level demands, and that the candidate has not passed yet,
// beginning with the latest version. Unless only is nil, they are limited to that version.
func (s *State) Comparisons(c *Candidate, only *Version) (pending []Comparison) {
	l := levels[s.Settings(c.request.Subject).Effective.Compatibility]
	versions := s.subjects[c.request.Subject]
	if only != nil {
		versions = []*Version{only}
	}
	for _, v := range slices.Backward(versions) {
		if v.Deleted && v != only {
			continue
		}
		if l.backward {
			pending = append(pending, Comparison{Old: v, backward: true})
		}
		if l.forward {
			pending = append(pending, Comparison{Old: v})
		}
		if !l.transitive {
			break
		}
	}
	return slices.DeleteFunc(pending, func(p Comparison) bool { return c.passed[p.key()] })
}

// explain words an incompatibility for the client, who thinks of an old and a new schema.
func (c Comparison) explain(found format.Incompatibility) api.Incompatibility {
	claim := fmt.Sprintf("version %d cannot read the records of the new schema", c.Old.Number)
	roles := strings.NewReplacer("reader's schema", "old schema", "writer's schema", "new schema")
	if c.backward {
		claim = fmt.Sprintf("the new schema cannot read the records of version %d", c.Old.Number)
		roles = strings.NewReplacer("reader's schema", "new schema", "writer's schema", "old schema")
	}
	if found.Type == format.Undecided {
		claim = fmt.Sprintf("the comparison with version %d has no result", c.Old.Number)
	}
	path := errcode.Shorten(found.Path)
	if path != "" {
		claim += ": " + path
	}
	message := fmt.Sprintf("%s: %s (%s)", claim, roles.Replace(errcode.Shorten(found.Reason)), found.Type)
	return api.Incompatibility{Version: c.Old.Number, Type: found.Type, Path: path, Message: message}
}

// Refusal returns the error for a registration with incompatibilities.
func Refusal(subject string, found []api.Incompatibility) error {
	const maxListed = 3
	var reasons []string
	for _, f := range found[:min(len(found), maxListed)] {
		reasons = append(reasons, f.Message)
	}
	if len(found) > maxListed {
		reasons = append(reasons, fmt.Sprintf("and %d more", len(found)-maxListed))
	}
	// Programs look for Confluent's words. errcode.New would cut the fields out of a message of this length.
	message := fmt.Sprintf("schema being registered is incompatible with an earlier schema for subject %q: %s",
		subject, strings.Join(reasons, "; "))
	return &errcode.Error{Kind: errcode.IncompatibleSchema, Message: message}
}
