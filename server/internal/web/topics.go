package web

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/fault"
)

const (
	// ratedTopics is the number of busiest topics whose rates are known.
	ratedTopics = 1000
	// Approximate memory, in bytes, for a topic while a list is sorted, and for a topic or a partition in an answer.
	sortedMemory   = 200
	answeredMemory = 600
)

func addTopics(api huma.API) {
	handle(api, "GET /v1/topics", "listTopics", "List the topics that the user may describe", listTopics)
	handleChange(api, "POST /v1/topics", "createTopic", "Create a topic", http.StatusCreated, createTopic)
	handle(api, "GET /v1/topics/{topic}", "describeTopic", "Describe a topic", describeTopic)
	handleChange(api, "PATCH /v1/topics/{topic}", "changeTopic", "Add partitions to a topic, or change its settings", http.StatusNoContent, changeTopic)
	handleChange(api, "DELETE /v1/topics/{topic}", "deleteTopic", "Delete a topic with its records", http.StatusNoContent, deleteTopic)
}

// Usage says how much a topic has and gets. It is exported for huma.
type Usage struct {
	Name             string   `json:"name"`
	Records          uint64   `json:"records" doc:"The number of offsets from the start to the stable end, in all partitions."`
	Bytes            uint64   `json:"bytes" doc:"About the size of these records."`
	RecordsPerSecond *float64 `json:"records_per_second" doc:"During the last 5 to 10 s. null if 1,000 other topics are busier."`
	BytesPerSecond   *float64 `json:"bytes_per_second"`
	Importing        bool     `json:"importing,omitempty" doc:"The topic is being imported, and refuses appends."`
}

// rates has the loads of the busiest topics.
type rates struct {
	busy   map[string]*broker.Load
	others *broker.Load // the load of each other topic; nil if it is unknown
}

func newRates(c *broker.Caller) rates {
	r, loads := rates{map[string]*broker.Load{}, new(broker.Load)}, c.Busiest(ratedTopics)
	for i := range loads {
		r.busy[loads[i].Name] = &loads[i]
	}
	if len(loads) >= ratedTopics-1 && loads[len(loads)-1].BytesPerSecond > 0 { // Busiest leaves out the topic of the users
		r.others = nil
	}
	return r
}

func (r rates) usage(c *broker.Caller, topic string) Usage {
	u := Usage{Name: topic}
	u.Records, u.Bytes = c.Stored(topic)
	_, u.Importing = c.ImportSource(topic)
	if l := cmp.Or(r.busy[topic], r.others); l != nil {
		u.RecordsPerSecond, u.BytesPerSecond = &l.RecordsPerSecond, &l.BytesPerSecond
	}
	return u
}

type topicList struct {
	Count     int            `json:"count" doc:"Number of all matching topics."`
	Topics    []topicSummary `json:"topics"`
	MayCreate bool           `json:"may_create" doc:"The user may create topics, at least with certain names."`
}

type topicSummary struct {
	Usage
	Partitions int `json:"partitions"`
}

type topicQuery struct {
	Listing
	Consistency
	Sort string `query:"sort" enum:"name,partitions,records,bytes,rate" default:"name"`
}

// compare orders topics by the key of the query, and then by their names.
func (q *topicQuery) compare(a, b topicSummary) (order int) {
	switch q.Sort {
	case "name":
		order = cmp.Compare(a.Name, b.Name)
	case "partitions":
		order = cmp.Compare(a.Partitions, b.Partitions)
	case "records":
		order = cmp.Compare(a.Records, b.Records)
	case "bytes":
		order = cmp.Compare(a.Bytes, b.Bytes)
	case "rate":
		var unknown float64
		order = cmp.Compare(*cmp.Or(a.RecordsPerSecond, &unknown), *cmp.Or(b.RecordsPerSecond, &unknown))
	}
	if q.Descending {
		order = -order
	}
	return cmp.Or(order, cmp.Compare(a.Name, b.Name))
}

func listTopics(x *session, q *topicQuery) (list topicList, err error) {
	c := &x.caller
	if err := cmp.Or(x.catchUp(q.Consistency), c.CheckCatalog()); err != nil {
		return list, err
	}
	leave, err := x.Meter.EnterScan()
	if err != nil {
		return list, err
	}
	defer leave()
	wanted := min(q.Skip+q.Limit, c.TopicCount())
	room := min(2*wanted+ratedTopics, c.TopicCount()+1) // when it is full, only the wanted topics stay
	if err := x.Meter.Take(room*sortedMemory + q.Limit*answeredMemory); err != nil {
		return list, err
	}
	found, rates, search := make([]topicSummary, 0, room), newRates(c), strings.ToLower(q.Search)
	keepWanted := func() {
		slices.SortFunc(found, q.compare)
		found = found[:min(len(found), wanted)]
	}
	for t := range c.Topics("") {
		if !strings.Contains(strings.ToLower(t.Name), search) {
			continue
		}
		list.Count++
		found = append(found, topicSummary{rates.usage(c, t.Name), len(t.Partitions)})
		if len(found) == room {
			keepWanted()
		}
	}
	keepWanted()
	list.Topics = found[min(q.Skip, len(found)):]
	list.MayCreate = c.MayCreateSomeTopic()
	return list, nil
}

type topic struct {
	Usage
	Partitions []partition `json:"partitions"`
	Settings   []setting   `json:"settings" doc:"Empty if the user may not see them."`
	May        topicRights `json:"may"`
}

type partition struct {
	Partition int    `json:"partition"`
	Start     uint64 `json:"start"`
	End       uint64 `json:"end" doc:"The offset of the next record, and so the next expected_offset."`
	StableEnd uint64 `json:"stable_end" doc:"Reads stop here, at the first record of an open transaction."`
	Bytes     uint64 `json:"bytes"`
	Tiered    uint64 `json:"tiered_bytes,omitempty" doc:"The part of bytes that is in the bucket, and takes no disk space."`
}

type setting struct {
	Name    string `json:"name"`
	Value   string `json:"value"`
	Default string `json:"default"`
	Own     bool   `json:"own" doc:"The topic has set it."`
}

// topicRights says what the user may do with a topic.
type topicRights struct {
	Read   bool `json:"read"`
	Write  bool `json:"write"`
	Alter  bool `json:"alter"`
	Delete bool `json:"delete"`
}

type describedTopic struct {
	TopicPath
	Consistency
}

func describeTopic(x *session, in *describedTopic) (out topic, err error) {
	c := &x.caller
	if err := x.catchUp(in.Consistency); err != nil {
		return out, err
	}
	t, err := c.FindTopic(in.Topic)
	if err != nil {
		return out, err
	}
	leave, err := x.Meter.EnterScan() // the rates visit all topics
	if err != nil {
		return out, err
	}
	defer leave()
	if err := x.Meter.Take(min(c.TopicCount(), ratedTopics)*sortedMemory + len(t.Partitions)*answeredMemory); err != nil {
		return out, err
	}
	may := func(r wire.Right) bool { return c.May(r, t.Name) }
	out = topic{Usage: newRates(c).usage(c, t.Name), Settings: []setting{}}
	out.May = topicRights{may(wire.RightRead), may(wire.RightWrite), may(wire.RightAlter) || may(wire.RightAlterConfigs), may(wire.RightDelete)}
	for i, number := range t.Partitions {
		b, err := c.Bounds(t.Partition(i))
		if err != nil {
			return out, err
		}
		out.Partitions = append(out.Partitions, partition{i, b.Start, b.End, b.Stable, c.Size(number, b), c.TieredSize(number)})
	}
	if !may(wire.RightDescribeConfigs) {
		return out, nil
	}
	all, err := c.Settings(t.Name)
	for _, s := range all {
		if s.Effective || s.Own {
			out.Settings = append(out.Settings, setting{s.Name, s.Value, s.Default, s.Own})
		}
	}
	return out, err
}

type topicChange struct {
	Partitions recordtext.Integer `json:"partitions,omitempty" nullable:"true" minimum:"1" maximum:"10000" doc:"The number that the topic will have."`
	Settings   map[string]*string `json:"settings,omitempty" nullable:"true" maxProperties:"64" doc:"Kafka's names, such as retention.ms. null is the default."`
}

func (t *topicChange) settings() (changes []broker.SettingChange) {
	for _, name := range slices.Sorted(maps.Keys(t.Settings)) {
		change := broker.SettingChange{Name: name, Op: broker.UnsetSetting}
		if value := t.Settings[name]; value != nil {
			change.Op, change.Value = broker.SetSetting, *value
		}
		changes = append(changes, change)
	}
	return changes
}

type newTopic struct {
	Name       string             `json:"name" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -"`
	Partitions recordtext.Integer `json:"partitions,omitempty" nullable:"true" minimum:"1" maximum:"10000" default:"1"`
	Settings   map[string]*string `json:"settings,omitempty" nullable:"true" maxProperties:"64" doc:"Kafka's names, such as retention.ms. null is the default."`
}

func createTopic(x *session, in *withBody[newTopic]) error {
	change := broker.Change{Op: wire.CreateTopic, Name: in.Body.Name, Partitions: uint32(in.Body.Partitions)}
	for _, name := range slices.Sorted(maps.Keys(in.Body.Settings)) {
		value := in.Body.Settings[name]
		if value == nil { // the default, as in a change of the topic
			continue
		}
		change.Settings = append(change.Settings, broker.SettingChange{Name: name, Value: *value})
	}
	if err := x.change(change, false); err != nil {
		return err
	}
	x.out.header.Set("Location", apiPrefix+"topics/"+change.Name)
	return nil
}

type changeOfTopic struct {
	TopicPath
	Body topicChange
}

// changeTopic checks both changes before it makes one, because they cannot share an entry.
func changeTopic(x *session, in *changeOfTopic) error {
	t, err := x.caller.FindTopic(in.Topic)
	if err != nil {
		return err
	}
	var changes []broker.Change
	if n := in.Body.Partitions; n != 0 && int(n) != len(t.Partitions) {
		changes = append(changes, broker.Change{Op: wire.GrowTopic, Name: t.Name, Partitions: uint32(n)})
	}
	if len(in.Body.Settings) > 0 {
		changes = append(changes, broker.Change{Op: wire.AlterTopic, Name: t.Name, Settings: in.Body.settings()})
	}
	for _, change := range changes {
		if err := x.change(change, true); err != nil {
			return err
		}
	}
	for i, change := range changes {
		if err := x.change(change, false); err != nil && i > 0 {
			return fault.New(fault.QuorumFailed, "the partitions were added, but the change of the settings has failed: %w", err)
		} else if err != nil {
			return err
		}
	}
	return nil
}

func deleteTopic(x *session, in *TopicPath) error {
	return x.change(broker.Change{Op: wire.DeleteTopic, Name: in.Topic}, false)
}

// change makes or checks one change of a topic.
func (x *session) change(change broker.Change, dryRun bool) error {
	return x.caller.AwaitLeader(func() error {
		changes := []broker.Change{change}
		err := x.caller.ChangeTopics(changes, dryRun)
		return cmp.Or(err, changes[0].Err)
	})
}
