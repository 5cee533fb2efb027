package admin

import (
	"cmp"
	"errors"
	"slices"
	"strconv"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/top"
)

const (
	// ratedTopics limits how many topics, the busiest first, are shown with their append rates.
	ratedTopics = 1000
	// Approximate memory, in bytes, for a topic while a list is sorted.
	sortedMemory = 200

	// topicsBytes is the estimated memory, in bytes, at which the result of a topic lookup is cut off. A single topic
	// with many partitions can exceed it.
	topicsBytes = 2 << 20
	// maxFoundTopics is the maximum number of topics in the response to a request without names.
	maxFoundTopics = 1000
	// Approximate memory, in bytes.
	foundMemory     = 320  // a topic in a list
	topicMemory     = 100  // a topic in a response
	partitionMemory = 80   // each of its partitions
	settingsMemory  = 3000 // all of its settings
	// usageMemory is the approximate memory, in bytes, for a partition's offsets and sizes in a response, both as JSON
	// and in the frame.
	usageMemory = 200
)

// rates is a snapshot of the append rates of the busiest topics.
type rates struct {
	busy   map[string]*Load
	others *Load // the load of each other topic; nil if it is unknown
}

// newRates takes a snapshot of the append rates of the ratedTopics busiest topics.
func (tp *Topics) newRates() rates {
	loads := busiest(tp.broker.Catalog, ratedTopics)
	r := rates{busy: map[string]*Load{}}
	for i := range loads {
		r.busy[loads[i].Name] = &loads[i]
	}
	// A full list can be three short, because busiest omits the topics with the users and the audit log.
	listIsFull := len(loads) >= ratedTopics-3
	othersMayBeActive := listIsFull && loads[len(loads)-1].BytesPerSecond > 0
	if !othersMayBeActive {
		r.others = new(Load) // the rates of all other topics are known to be zero
	}
	return r
}

// usage returns a topic's size and, if they are known, its append rates.
func (tp *Topics) usage(c *broker.Caller, r rates, topic string) api.TopicUsage {
	u := api.TopicUsage{Name: topic, Internal: wire.ReservedTopic(topic)}
	u.Records, u.Bytes = c.Stored(topic)
	_, u.Importing = tp.broker.Catalog.ImportSource(topic)
	// Only the busiest topics have their own rates. r.others applies to each of the rest, and is nil if unknown.
	if l := cmp.Or(r.busy[topic], r.others); l != nil {
		u.RecordsPerSecond, u.BytesPerSecond = &l.RecordsPerSecond, &l.BytesPerSecond
	}
	return u
}

// compareTopics orders topics by the key of the query, and then by their names.
func compareTopics(q *api.TopicQuery, a, b api.TopicSummary) (order int) {
	switch q.Sort {
	case "name":
		order = cmp.Compare(a.Name, b.Name)
	case "name_length":
		order = cmp.Compare(len(a.Name), len(b.Name))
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

// listTopics returns one page of the topics that match a query and that the caller may describe.
func (tp *Topics) listTopics(c *broker.Caller, q api.TopicQuery) (list api.TopicList, err error) {
	if err := c.CheckCatalog(); err != nil {
		return list, err
	}
	// Visiting all topics needs one of the user's slots for slow requests.
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return list, err
	}
	defer leave()
	wanted := min(q.Skip+q.Limit, c.TopicCount()) // the topics up to the end of the page
	sorted := min(2*wanted+ratedTopics, c.TopicCount()+1)
	if err := c.Meter.Take(sorted*sortedMemory + q.Limit*limit.ShownMemory); err != nil {
		return list, err
	}
	first := top.New(wanted, func(a, b api.TopicSummary) int { return compareTopics(&q, a, b) })
	rates := tp.newRates()
	search := strings.ToLower(q.Search)
	sortsByUsage := q.Sort == "records" || q.Sort == "bytes" || q.Sort == "rate"
	for t := range c.Topics("") {
		hidden := q.HideInternal && wire.ReservedTopic(t.Name)
		if hidden || search != "" && !strings.Contains(strings.ToLower(t.Name), search) {
			continue
		}
		list.Count++
		summary := api.TopicSummary{TopicUsage: api.TopicUsage{Name: t.Name}, Partitions: len(t.Partitions)}
		if sortsByUsage {
			summary.TopicUsage = tp.usage(c, rates, t.Name)
		}
		first.Add(summary)
	}
	found := first.Sorted()
	list.Topics = append([]api.TopicSummary{}, found[min(q.Skip, len(found)):]...)
	for i := range list.Topics {
		t := &list.Topics[i]
		if !sortsByUsage {
			t.TopicUsage = tp.usage(c, rates, t.Name)
		}
		t.Retention = tp.retention(c, t.Name)
	}
	list.MayCreate = c.MayCreateSomeTopic()
	return list, nil
}

// retention returns which records a topic keeps, or nil if the caller may not see the topic's settings.
func (tp *Topics) retention(c *broker.Caller, topic string) *api.Retention {
	t, exists := tp.broker.Catalog.Lookup(topic)
	if !exists || !c.Allows(api.PermissionDescribeConfigs, topic) {
		return nil
	}
	p, _ := tp.broker.Policy(t.Partitions[0])
	return &api.Retention{
		Delete: p.Delete, Compact: p.Compact, Millis: p.RetentionMillis, Bytes: p.RetentionBytes,
		Tiered: p.Tiering.Uploads, Direct: p.Direct,
	}
}

// describeTopic returns a topic's size, append rates, partitions and settings, and the caller's permissions on it.
func (tp *Topics) describeTopic(c *broker.Caller, in api.TopicName) (out api.TopicDetails, err error) {
	t, err := c.FindTopic(in.Topic)
	if err != nil {
		return out, err
	}
	// Computing the append rates visits all topics, so take one of the user's slots for slow requests.
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return out, err
	}
	defer leave()
	// Reserve memory for sorting the busiest topics by rate, and for the partitions in the response.
	memory := min(c.TopicCount(), ratedTopics)*sortedMemory + len(t.Partitions)*limit.ShownMemory
	if err := c.Meter.Take(memory); err != nil {
		return out, err
	}
	may := func(r api.Permission) bool { return c.Allows(r, t.Name) }
	out = api.TopicDetails{TopicUsage: tp.usage(c, tp.newRates(), t.Name), Settings: []api.SettingDetails{}}
	// On the audit log and on the default topic, the delete permission allows only a trim.
	deletable := !out.Internal && t.Name != catalog.Default
	out.Permissions = api.TopicPermissions{
		Read:   may(api.PermissionRead),
		Write:  may(api.PermissionWrite),
		Alter:  may(api.PermissionAlter) || may(api.PermissionAlterConfigs),
		Delete: may(api.PermissionDelete) && deletable,

		AddPartitions: may(api.PermissionAlter),
	}
	out.Retention = tp.retention(c, t.Name)
	out.Compacted = c.Compacted(t.Partition(0)) // no secret, because such a topic refuses records without keys
	for i, number := range t.Partitions {
		b, err := c.Bounds(t.Partition(i))
		if err != nil {
			return out, err
		}
		out.Partitions = append(out.Partitions, api.PartitionDetails{
			Partition:        i,
			Number:           number,
			LogStartOffset:   b.Start,
			EndOffset:        b.End,
			LastStableOffset: b.LastStableOffset,
			Bytes:            c.Size(number, b),
			Tiered:           c.TieredSize(number),
		})
	}
	if !may(api.PermissionDescribeConfigs) {
		return out, nil
	}
	all, err := tp.Settings(c).Of(t.Name)
	if err != nil {
		return out, err
	}
	// Apache Kafka does not have these settings, so Settings omits their defaults.
	for _, extra := range catalog.ExtraSettings() {
		name, value := extra.String(), extra.KafkaDefault()
		if !slices.ContainsFunc(all, func(s Setting) bool { return s.Name == name }) {
			all = append(all, Setting{
				Setting: api.Setting{Name: name, Value: value}, ID: extra, Default: value, Effective: true,
			})
		}
	}
	for _, s := range all {
		out.Settings = append(out.Settings, describeSetting(c, t.Name, &s))
	}
	return out, nil
}

// describeSetting converts a setting of a topic to the form of the API, and explains it.
func describeSetting(c *broker.Caller, topic string, s *Setting) api.SettingDetails {
	setting := s.ID
	fixed := setting == catalog.Storage || wire.IsAuditTopic(topic) && setting != catalog.RetentionMillis
	return api.SettingDetails{
		Name:           s.Name,
		Value:          s.Value,
		Default:        s.Default,
		Overridden:     s.Overridden,
		Doc:            cmp.Or(setting.Meaning(), NoEffect),
		NoEffect:       !s.Effective && setting != catalog.MinInSyncReplicas,
		Unit:           catalog.UnitOf(s.Name),
		Values:         setting.Allowed(),
		ValueMeaning:   setting.MeaningOf(s.Value),
		DefaultMeaning: setting.MeaningOf(s.Default),
		MayChange:      c.Allows(api.PermissionAlterConfigs, topic) && !fixed,
	}
}

// lookUpTopics describes the topics in m.Names. Without names, it returns the page of topics after m.After that the
// caller may describe.
func (tp *Topics) lookUpTopics(c *broker.Caller, m api.TopicLookup) (out api.FoundTopics, err error) {
	if err := c.CheckCatalog(); err != nil {
		return out, err
	}
	names := m.Names
	if len(names) > 0 && m.After != "" {
		return out, errcode.New(errcode.Contradiction, "both names and after select topics: omit one of them")
	}
	if len(names) == 0 {
		// Visiting all topics needs one of the user's slots for slow requests.
		leave, err := c.Meter.EnterScan()
		if err != nil {
			return out, err
		}
		defer leave()
		if err := c.Meter.Take(min(c.TopicCount(), maxFoundTopics) * foundMemory); err != nil {
			return out, err
		}
		for t := range c.Topics(m.After) {
			names = append(names, t.Name)
			if len(names) == maxFoundTopics {
				out.More = true
				break
			}
		}
	}
	count, memory := fitTopics(c, names, m.Usage)
	if count < len(names) {
		names = names[:count]
		out.More = true
	}
	if err := c.Meter.Take(memory); err != nil {
		return out, err
	}
	out.Topics = []api.Topic{}
	settings := tp.Settings(c)
	for _, name := range names {
		t, err := tp.lookUpTopic(c, settings, name, m.Usage)
		if errors.Is(err, errcode.UnknownTopic) {
			// An unknown topic appears in the response without partitions.
			t, err = api.Topic{Name: name}, nil
		}
		if err != nil {
			return out, err
		}
		out.Topics = append(out.Topics, t)
	}
	return out, nil
}

// fitTopics returns how many of the named topics fit into one response, and how many bytes of memory to reserve for it.
// The first topic always fits. withUsage says that the response includes offsets, sizes and settings.
func fitTopics(c *broker.Caller, names []string, withUsage bool) (count, memory int) {
	for i, name := range names {
		t, _ := c.Topic(name) // the error is reported later, when the topic is described
		memory += topicMemory + len(name) + len(t.Partitions)*partitionMemory
		if withUsage {
			memory += settingsMemory + len(t.Partitions)*usageMemory
		}
		if i > 0 && memory > topicsBytes {
			return i, memory
		}
	}
	return len(names), memory
}

// lookUpTopic returns the partitions of a topic. If usage is set, it includes their offsets and sizes, and the topic's
// settings.
func (tp *Topics) lookUpTopic(
	c *broker.Caller, settings *Settings, name string, usage bool,
) (out api.Topic, err error) {
	t, err := c.Topic(name)
	if err != nil {
		return out, err
	}
	out = api.Topic{Name: name, Partitions: make([]api.TopicPartition, len(t.Partitions))}
	for i, number := range t.Partitions {
		if !usage {
			out.Partitions[i].Number = number
			continue
		}
		bounds, err := c.Bounds(t.Partition(i))
		if err != nil {
			return out, err
		}
		out.Partitions[i] = api.TopicPartition{
			Number:           number,
			LogStartOffset:   bounds.Start,
			LastStableOffset: bounds.LastStableOffset,
			Withheld:         bounds.End - bounds.LastStableOffset,
			Bytes:            c.Size(number, bounds),
			TieredBytes:      c.TieredSize(number),
		}
	}
	if !usage {
		return out, nil
	}
	out.Source, out.Importing = tp.broker.Catalog.ImportSource(name)
	if !c.Allows(api.PermissionDescribeConfigs, name) {
		if c.Allows(api.PermissionWrite, name) {
			out.Settings = tp.sizeLimits(t)
		}
		return out, nil
	}
	all, err := settings.Of(name)
	for _, s := range all {
		// Omit the settings that have no effect in Zue, unless the topic sets them.
		if s.Effective || s.Overridden {
			out.Settings = append(out.Settings, s.Setting)
		}
	}
	return out, err
}

// sizeLimits returns the settings that a producer needs in order to size its batches. They are no secret from it,
// because the error for a batch that is too large names them.
func (tp *Topics) sizeLimits(t broker.Topic) []api.Setting {
	policy, _ := tp.broker.Policy(t.Partitions[0])
	return []api.Setting{
		{Name: "max.message.bytes", Value: strconv.FormatInt(policy.MaxMessageBytes, 10)},
		{Name: "max.decompressed.message.bytes", Value: strconv.FormatInt(policy.MaxDecompressedMessageBytes, 10)},
	}
}
