package web

import (
	"math"
	"strconv"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/server/internal/coordinator"
	"github.com/zue-log/zue/server/internal/fault"
)

func addGroups(api huma.API) {
	handle(api, "GET /v1/groups", "listGroups", "List the groups that the user may describe", listGroups)
	handle(api, "GET /v1/groups/{group}", "describeGroup", "Describe a group", describeGroup)
	handle(api, "POST /v1/groups/{group}/reset", "resetGroup", "Let a group without members continue at another place", resetGroup)
}

type groupQuery struct {
	Listing
	Sort  string `query:"sort" enum:"name,members,lag" default:"name"`
	Topic string `query:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"Only groups with offsets in this topic, and their lag in it."`
}

func listGroups(x *session, q *groupQuery) (coordinator.GroupList, error) {
	return x.server.o.Groups.Groups(&x.caller, coordinator.GroupQuery{
		Search: q.Search, Topic: q.Topic, Sort: q.Sort, Descending: q.Descending, Skip: q.Skip, Limit: q.Limit,
	})
}

// GroupPath is the parameter of the paths of one group. It is exported for huma.
type GroupPath struct {
	Group string `path:"group" minLength:"1" maxLength:"1024" example:"billing"`
}

// GroupName names a group in the path or in the query. It is exported for huma.
type GroupName struct {
	GroupPath
	Name string `query:"name" minLength:"1" maxLength:"1024" doc:"The group, if the path has - in its place. This is for the names . and .., which browsers remove from a path."`
}

func (g *GroupName) resolve() (string, error) {
	if g.Name == "" {
		return g.Group, nil
	}
	if g.Group != "-" {
		return "", fault.New(fault.Contradiction, "both the path and the query name a group: write - in the path")
	}
	return g.Name, nil
}

func describeGroup(x *session, in *GroupName) (coordinator.Group, error) {
	name, err := in.resolve()
	if err != nil {
		return coordinator.Group{}, err
	}
	return x.server.o.Groups.Group(&x.caller, name)
}

type reset struct {
	To     resetTarget `json:"to"`
	Topic  string      `json:"topic,omitempty" nullable:"true" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"By default, all topics in which the group has offsets."`
	DryRun bool        `json:"dry_run,omitempty" nullable:"true" doc:"Only show the changes."`
}

// resetTarget is the place at which a group continues.
type resetTarget string

// Schema implements huma.SchemaProvider.
func (resetTarget) Schema(huma.Registry) *huma.Schema {
	return &huma.Schema{
		Description: "start, end, an offset in digits, or a time. Partitions that lack the offset stop at their start or end.",
		AnyOf:       []*huma.Schema{{Type: huma.TypeString, Pattern: "^(start|end|[0-9]{1,18})$"}, {Type: huma.TypeString, Format: "date-time"}},
	}
}

type resetOfGroup struct {
	GroupName
	Body reset
}

type resetOffsets struct {
	Offsets []coordinator.ResetOffset `json:"offsets"`
}

func resetGroup(x *session, in *resetOfGroup) (out resetOffsets, err error) {
	name, err := in.resolve()
	if err != nil {
		return out, err
	}
	r := coordinator.Reset{Group: name, Topic: in.Body.Topic, DryRun: in.Body.DryRun}
	if err := x.checkWritable(); err != nil && !r.DryRun {
		return out, err
	}
	to := string(in.Body.To)
	offset, notOffset := strconv.ParseUint(to, 10, 64)
	at, notTime := time.Parse(time.RFC3339, to)
	switch {
	case to == "start":
	case to == "end":
		r.Offset = math.MaxUint64
	case notOffset == nil:
		r.Offset = offset
	case notTime == nil:
		r.Time = new(firstTimestampFrom(at))
	default:
		return out, fault.New(fault.InvalidRequest, "body.to: %w", notTime)
	}
	out.Offsets, err = x.server.o.Groups.Reset(&x.caller, r)
	return out, err
}
