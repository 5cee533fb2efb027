package coordinator

import (
	"cmp"
	"math"
	"slices"
	"sort"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/assignor"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/groups"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/share"
	"github.com/zue-log/zue/server/internal/top"
	"github.com/zue-log/zue/server/internal/txn"
)

const (
	// maxShownTopics is the maximum number of topics that an [api.GroupSummary] lists.
	maxShownTopics = 10
	// jsonItemMemory estimates the memory, in bytes, for one group, offset or assigned partition in a JSON response.
	jsonItemMemory = 600
	// escapeFactor is the most bytes that JSON needs to encode one byte of a string, as in \u0000.
	escapeFactor = 6
)

// handleOverview registers the admin operations that list, describe, reset and delete groups.
func (c *Coordinator) handleOverview() {
	broker.Handle(c.broker, api.ListGroups, c.listGroups)
	broker.Handle(c.broker, api.DescribeGroup, c.describeGroup)
	broker.Handle(c.broker, api.ResetGroup, c.resetGroup)
	broker.Handle(c.broker, api.DeleteGroup, c.deleteGroup)
	broker.Handle(c.broker, api.DeleteGroupOffsets, c.deleteGroupOffsets)
}

// listGroups returns one page of the groups that match a query and that the caller may describe, with their lags.
func (c *Coordinator) listGroups(caller *broker.Caller, q api.GroupQuery) (list api.GroupList, err error) {
	if err := caller.Meter.Take(q.Limit * jsonItemMemory); err != nil {
		return list, err
	}
	// Wait for one of the user's slots for slow requests.
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return list, err
	}
	defer leave()
	names, err := listVisible(c, caller, listNames, func(name string) string { return name })
	if err != nil {
		return list, err
	}
	search := strings.ToLower(q.Search)
	names = slices.DeleteFunc(names, func(name string) bool {
		onEarlierPage := q.After != "" && name <= q.After
		return onEarlierPage || search != "" && !strings.Contains(strings.ToLower(name), search)
	})
	list = api.GroupList{Count: len(names), Groups: []api.GroupSummary{}}
	// Each step is done for all groups only if the filter or the order depends on its result.
	judgesAll := q.Sort == "lag_time" || q.Sort == "status"
	readsAll := judgesAll || q.Sort == "lag" || q.Sort == "members" || q.Topic != ""
	var page []*foundGroup
	if !readsAll {
		onPage := pageOf(names, &q, func(a, b string) int { return compareNames(&q, a, b) })
		if page, err = c.readGroups(caller, onPage, ""); err != nil {
			return api.GroupList{}, err
		}
		// If one of them has just been deleted, clients would take the short page for the last one.
		readsAll = len(page) < len(onPage)
	}
	if readsAll {
		all, err := c.readGroups(caller, names, q.Topic)
		if err != nil {
			return api.GroupList{}, err
		}
		if judgesAll {
			c.judgeGroups(all)
		}
		list.Count = len(all)
		page = pageOf(all, &q, func(a, b *foundGroup) int { return compareGroups(&q, &a.GroupSummary, &b.GroupSummary) })
	}
	if !judgesAll {
		c.judgeGroups(page)
	}
	for _, g := range page {
		if q.Topic != "" {
			g.LagTrend = nil // it covers all topics
		}
		list.Groups = append(list.Groups, g.GroupSummary)
	}
	return list, nil
}

// pageOf returns the elements that are on the page of a query.
func pageOf[T any](all []T, q *api.GroupQuery, compare func(a, b T) int) []T {
	first := top.Of(all, min(q.Skip, len(all))+q.Limit, compare)
	return first[min(q.Skip, len(first)):]
}

// foundGroup is a group in a list, with what is needed to measure its lag as a time, its trend and its status.
type foundGroup struct {
	api.GroupSummary
	totals  groupTotals
	backlog backlog
	current hashedLag // of all topics
}

// judgeGroups fills in the lag time, the trend and the health of groups. Those that lag share the budget for reading
// records. If it does not suffice, the groups with the smallest lag get no lag time.
func (c *Coordinator) judgeGroups(all []*foundGroup) {
	byLag := slices.Clone(all)
	slices.SortFunc(byLag, func(a, b *foundGroup) int {
		if a.Lag != b.Lag {
			return cmp.Compare(b.Lag, a.Lag)
		}
		return strings.Compare(a.Name, b.Name)
	})
	now := c.now() // the same for all, so that groups with the same oldest record keep their order from page to page
	lagging := sort.Search(len(byLag), func(i int) bool { return byLag[i].Lag == 0 })
	bytesLeft := ageBytes // a single batch can exceed a group's share of lagTimeBytes, so limit the total too
	for _, g := range byLag {
		ages := c.measureBacklog(g.backlog, min(lagTimeBytes/max(lagging, 1), bytesLeft), now)
		bytesLeft -= ages.bytesRead
		g.LagTime = ages.oldest
		var trend *lagTrend
		if g.Hidden == 0 {
			trend = c.recentLags.trend(g.current, now)
		}
		g.LagTrend = trend.public()
		g.GroupHealth = g.totals.judge(g.Name, &ages, trend)
	}
}

// readGroups reads the progress of the named groups that still exist. Unless topic is "", it returns only those in that
// topic.
func (c *Coordinator) readGroups(caller *broker.Caller, names []string, topic string) (found []*foundGroup, err error) {
	// Computing a group's lag copies its offsets. Only one caller at a time may do that for many groups.
	c.measuring.Lock()
	defer c.measuring.Unlock()
	r := c.newProgressReader(caller)
	add := func(name string) {
		g := r.read(name)
		current := hashLag(name, g.offsets)
		g = g.inTopic(topic)
		if g.state == groups.Dead || topic != "" && len(g.topics) == 0 {
			return
		}
		totals := r.totalsOf(name, &g)
		summary := api.GroupSummary{
			Name:    name,
			Type:    g.kind.String(),
			State:   string(g.state),
			Members: g.members,
			Lag:     totals.lag,
			// Copy the names, so that the rest of the array can be garbage collected.
			Topics:     append([]string{}, g.topics[:min(len(g.topics), maxShownTopics)]...),
			Hidden:     g.hidden,
			FailedJobs: totals.failed,
		}
		found = append(found, &foundGroup{summary, totals, backlogOf(g.offsets, maxPartitionLags), current})
	}
	err = r.confirmed(func() {
		for _, name := range names {
			add(name)
		}
	})
	return found, err
}

// compareNames orders groups by their names, as far as the query sorts by them. Ties are in ascending order.
func compareNames(q *api.GroupQuery, a, b string) int {
	order := 0
	switch q.Sort {
	case "", "name":
		order = strings.Compare(a, b)
	case "name_length":
		order = cmp.Compare(len(a), len(b))
	}
	switch {
	case order == 0:
		return strings.Compare(a, b)
	case q.Descending:
		return -order
	}
	return order
}

// compareGroups orders groups by the key of the query, and then by their names.
func compareGroups(q *api.GroupQuery, a, b *api.GroupSummary) (order int) {
	switch q.Sort {
	case "members":
		order = cmp.Compare(a.Members, b.Members)
	case "lag":
		order = cmp.Compare(a.Lag, b.Lag)
	case "lag_time":
		order = compareLagTimes(a, b)
	case "status":
		// Groups with problems count as the worst, so that one page shows them all.
		byProblems := cmp.Compare(min(len(a.Problems), 1), min(len(b.Problems), 1))
		order = cmp.Or(byProblems, cmp.Compare(severity(a.Status), severity(b.Status)), compareLagTimes(a, b))
	}
	if q.Descending {
		order = -order
	}
	return cmp.Or(order, compareNames(q, a.Name, b.Name))
}

// compareLagTimes orders groups by their lag time. An unknown time comes after 0, and before all other times.
func compareLagTimes(a, b *api.GroupSummary) int {
	seconds := func(g *api.GroupSummary) float64 {
		if g.LagTime == nil {
			return math.SmallestNonzeroFloat64
		}
		return g.LagTime.Seconds
	}
	return cmp.Or(cmp.Compare(seconds(a), seconds(b)), cmp.Compare(a.Lag, b.Lag))
}

// appendTopics appends the topics of offsets to an empty slice, sorted.
func appendTopics(topics []string, offsets []groupOffset) []string {
	for i := range offsets {
		if i == 0 || offsets[i].Topic != offsets[i-1].Topic {
			topics = append(topics, offsets[i].Topic)
		}
	}
	slices.Sort(topics)
	return slices.Compact(topics)
}

// describeGroup returns a group's members, offsets and recent lags. If there are too many offsets for one response, it
// keeps those with the largest lag.
func (c *Coordinator) describeGroup(caller *broker.Caller, s api.GroupSelection) (g api.Group, err error) {
	// Wait for one of the user's slots for slow requests.
	leave, err := caller.Meter.EnterScan()
	if err != nil {
		return g, err
	}
	defer leave()
	d, seen, err := c.inspect(caller, s.Group)
	if err != nil {
		return g, err
	}
	deadLetterTopic := c.deadLetterTopic(s.Group)
	permissions := groupPermissions(caller, &d, seen, deadLetterTopic) // before inTopic overwrites seen.offsets
	var trend *lagTrend
	if seen.hidden == 0 {
		trend = c.recentLags.trend(hashLag(s.Group, seen.offsets), c.now())
	}
	seen = seen.inTopic(s.Topic)
	offsets := seen.offsets
	r := c.newProgressReader(caller)
	totals, uncommitted := r.totalsOf(s.Group, &seen), r.listUncommitted(&seen)
	members, truncated := membersOf(caller, &d)
	g = api.Group{
		Name:       s.Group,
		Type:       d.Kind.String(),
		State:      string(d.State),
		Protocol:   d.Protocol,
		Lag:        totals.lag,
		Members:    members,
		Hidden:     seen.hidden,
		LagSamples: []api.LagSample{},
		Offsets:    []api.GroupOffset{},
		Truncated:  truncated || len(offsets) > api.MaxGroupOffsets,

		Uncommitted: uncommitted[:min(len(uncommitted), api.MaxGroupOffsets)],
		FailedJobs:  totals.failed,
	}
	// A sample is the lag of all topics together, so it is shown only to a caller that may describe them all.
	if g.Hidden == 0 {
		g.LagSamples = c.recentLags.of(s.Group)
	}
	if s.Topic == "" {
		g.LagTrend = trend.public()
	}
	g.Permissions = permissions
	hasDeadLetters := d.Kind == groups.Share && deadLetterTopic != ""
	if hasDeadLetters && caller.Allows(api.PermissionDescribe, deadLetterTopic) {
		g.DeadLetterTopic = deadLetterTopic
	}
	ages := c.addLagTimes(offsets)
	g.LagTime = ages.oldest
	g.GroupHealth = totals.judge(s.Group, &ages, trend)
	var queues []*QueueState
	memory := (len(g.Members) + len(g.Uncommitted)) * jsonItemMemory
	for _, o := range offsets[:min(len(offsets), api.MaxGroupOffsets)] {
		// The offsets' metadata is returned only to a request for a single topic.
		if s.Topic == "" {
			o.Metadata = ""
		}
		if o.queue != nil {
			queues = append(queues, o.queue)
		}
		g.Offsets = append(g.Offsets, o.GroupOffset)
		memory += jsonItemMemory + escapeFactor*(len(o.Metadata)+len(o.BlockedBy))
	}
	if !caller.Meter.TryTake(memory) { // waiting would hold g in memory that is not accounted for
		return api.Group{}, limit.ErrExhausted
	}
	// For a share group, fill in the age of each partition's oldest unfinished record. This updates the response,
	// because g.Offsets and queues point to the same values.
	c.measureAges(queues)
	slices.SortFunc(g.Offsets, func(a, b api.GroupOffset) int {
		return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Partition, b.Partition))
	})
	return g, nil
}

// addLagTimes sorts offsets by their lag, in descending order, and sets their LagTime as far as it can be measured. It
// returns the measurement of all offsets together.
func (c *Coordinator) addLagTimes(offsets []groupOffset) backlogAges {
	measured := c.measureBacklog(backlogOf(offsets, lagTimeBytes/minAgeBytes), lagTimeBytes, c.now())
	for i := range offsets {
		if i < len(measured.each) {
			offsets[i].LagTime = measured.each[i]
		} else if offsets[i].Lag == 0 {
			offsets[i].LagTime = &api.LagTime{}
		}
	}
	return measured
}

// groupPermissions returns what the caller may do with a group.
func groupPermissions(caller *broker.Caller, d *groups.Description, g progress, deadLetterTopic string) api.GroupPermissions {
	may := func(p api.Permission) bool { return caller.MayUseGroup(p, d.Name) }
	mayRead := func(o groupOffset) bool { return caller.Allows(api.PermissionRead, o.Topic) }
	hasNoOffsets := len(g.offsets) == 0 && g.hidden == 0
	mayReadSomeTopic := hasNoOffsets || slices.ContainsFunc(g.offsets, mayRead)
	// A change of settings, or a reset of a share group, can cause more dead letters.
	mayWriteDeadLetters := deadLetterTopic == "" || caller.Allows(api.PermissionWrite, deadLetterTopic)
	return api.GroupPermissions{
		Reset:          may(api.PermissionRead) && mayReadSomeTopic && (d.Kind != groups.Share || mayWriteDeadLetters),
		Delete:         may(api.PermissionDelete),
		SeeSettings:    may(api.PermissionDescribeConfigs),
		ChangeSettings: may(api.PermissionAlterConfigs) && mayWriteDeadLetters,
	}
}

// inspect returns a group's description, offsets and lags, or UnknownGroup if the group does not exist. It requires
// describe permission on the group.
func (c *Coordinator) inspect(caller *broker.Caller, name string) (d groups.Description, g progress, err error) {
	all, err := c.Describe(caller, name)
	if err != nil {
		return d, g, err
	}
	d = all[0].Description
	switch {
	case all[0].Err != nil:
		return d, g, all[0].Err
	case d.State == groups.Dead:
		return d, g, explainRefusal(name, errcode.UnknownGroup)
	}
	// Reserve the memory for a copy of the group's offsets.
	count := c.measure(func(m *txn.Machine) int { return m.Size(name).Offsets })
	each := limit.GrowthFactor * offsetMemory
	if d.Kind == groups.Share {
		each = jsonItemMemory
	}
	if err := caller.Meter.Take(count * each); err != nil {
		return d, g, err
	}
	r := c.newProgressReader(caller)
	err = r.confirmed(func() { g = r.read(name) })
	return d, g, err
}

// offsetMemory estimates the memory, in bytes, for a copy of one committed offset.
const offsetMemory = 64

// membersOf converts a group's members to the form of the admin API. truncated reports whether members, partitions or
// topics were omitted to limit the size of the response.
func membersOf(caller *broker.Caller, d *groups.Description) (_ []api.GroupMember, truncated bool) {
	members := []api.GroupMember{}
	assigned := 0 // partitions of all members so far
	shown := d.Members[:min(len(d.Members), api.MaxGroupMembers)]
	for _, m := range shown {
		var assignment []api.Assignment
		switch {
		case m.Share != nil:
			assignment = shareAssignment(caller, m.Share, &assigned)
		case m.Consumer != nil:
			assignment = consumerAssignment(caller, m.Consumer.Assigned, &assigned)
		default:
			assignment = classicAssignment(caller, d, &m, &assigned)
		}
		kind := d.Kind
		if m.Consumer != nil && m.Consumer.Classic {
			kind = groups.Classic
		}
		subscription, cut := subscriptionOf(caller, &m, api.MaxGroupOffsets/len(shown))
		truncated = truncated || cut
		members = append(members, api.GroupMember{
			ID:           m.ID,
			Instance:     m.Instance,
			ClientID:     m.ClientID,
			Host:         strings.TrimPrefix(m.ClientHost, "/"),
			Type:         kind.String(),
			Assignment:   assignment,
			Subscription: subscription,
		})
	}
	return members, truncated || len(shown) < len(d.Members) || assigned > api.MaxGroupOffsets
}

// consumerAssignment groups the partitions of a KIP-848 member by topic. It adds their number to *assigned, the total
// of the response, and omits those beyond api.MaxGroupOffsets.
func consumerAssignment(caller *broker.Caller, partitions []assignor.Partition, assigned *int) []api.Assignment {
	remaining := max(api.MaxGroupOffsets-*assigned, 0)
	caller.BeginFiltering()
	defer caller.EndFiltering()
	// The error only says that topics were omitted because the caller may not describe them.
	named, _ := NamePartitions(caller, partitions[:min(len(partitions), remaining)])
	*assigned += len(partitions)
	all := []api.Assignment{}
	for _, t := range named {
		all = append(all, api.Assignment{Topic: t.Topic, Partitions: t.Partitions})
	}
	return all
}

// classicAssignment decodes the partitions of a classic group's member. It adds their number to *assigned, the total of
// the response, and omits those beyond api.MaxGroupOffsets, and those of topics that the caller may not describe.
func classicAssignment(caller *broker.Caller, d *groups.Description, m *groups.Member, assigned *int) []api.Assignment {
	all := []api.Assignment{}
	d.Assigned(m, func(topic []byte, partition int32) {
		*assigned++
		// A classic assignment comes from a client, so its topic names may be invalid.
		if *assigned > api.MaxGroupOffsets || broker.CheckName(string(topic)) != nil {
			return
		}
		if len(all) == 0 || all[len(all)-1].Topic != string(topic) {
			all = append(all, api.Assignment{Topic: string(topic)})
		}
		last := &all[len(all)-1]
		last.Partitions = append(last.Partitions, partition)
	})
	return slices.DeleteFunc(all, func(a api.Assignment) bool {
		return !caller.Allows(api.PermissionDescribe, a.Topic)
	})
}

// shareAssignment returns the assignment of a share group member: all partitions of each subscribed topic that the
// caller may describe. It adds the number of partitions to *assigned, and stops when that exceeds api.MaxGroupOffsets.
func shareAssignment(caller *broker.Caller, m *share.Member, assigned *int) []api.Assignment {
	all := []api.Assignment{}
	for _, name := range m.Topics {
		t, err := caller.VisibleTopic(name)
		if err != nil {
			continue
		}
		*assigned += len(t.Partitions)
		if *assigned > api.MaxGroupOffsets {
			break
		}
		a := api.Assignment{Topic: name}
		for i := range t.Partitions {
			a.Partitions = append(a.Partitions, int32(i))
		}
		all = append(all, a)
	}
	return all
}

// subscriptionOf returns the subscription of a member, with at most maxTopics names. It returns nil in a classic group.
// Topics that the caller may not describe are omitted, and Hidden is then set.
func subscriptionOf(caller *broker.Caller, m *groups.Member, maxTopics int) (_ *api.Subscription, truncated bool) {
	s := &api.Subscription{Topics: []string{}}
	var names []string
	switch c := m.Consumer; {
	case c != nil:
		names = c.Topics
		s.Revoking = countWithout(c.Assigned, c.Target)
		s.Missing = countWithout(c.Target, c.Assigned)
		s.Restarting = c.Epoch == groups.StaticLeaveEpoch
		caller.BeginFiltering()
		defer caller.EndFiltering()
		if _, hidden := NamePartitions(caller, slices.Concat(c.Assigned, c.Target)); hidden != nil {
			s.Hidden = true // the pattern could give the name away
		} else {
			s.Pattern = errcode.Shorten(c.Pattern)
		}
	case m.Share != nil:
		names = m.Share.Topics
	default:
		return nil, false
	}
	for _, name := range names[:min(len(names), maxTopics)] {
		if caller.Allows(api.PermissionDescribe, name) {
			s.Topics = append(s.Topics, name)
		} else {
			s.Hidden = true
		}
	}
	return s, len(names) > maxTopics
}

// countWithout returns how many elements of partitions are not in others. others must be sorted.
func countWithout(partitions, others []assignor.Partition) (n int) {
	for _, p := range partitions {
		if _, found := slices.BinarySearchFunc(others, p, assignor.Compare); !found {
			n++
		}
	}
	return n
}

func (c *Coordinator) deleteGroup(caller *broker.Caller, g api.GroupName) (api.None, error) {
	return api.None{}, explainRefusal(g.Group, c.Delete(caller, g.Group))
}

// deleteGroupOffsets deletes a group's committed offsets in one topic or, for a share group, its delivery state there.
func (c *Coordinator) deleteGroupOffsets(caller *broker.Caller, s api.GroupTopic) (none api.None, err error) {
	err = cmp.Or(caller.CheckGroup(api.PermissionDelete, s.Group), caller.CheckTopic(api.PermissionRead, s.Topic))
	if err != nil {
		return none, err
	}
	g, err := c.describeGroup(caller, api.GroupSelection(s))
	if err != nil {
		return none, err
	}
	if len(g.Offsets) == 0 {
		return none, errcode.New(errcode.UnknownTopic, "group %.250q has no offsets in topic %q", s.Group, s.Topic)
	}
	if g.Type == api.ShareGroup {
		topics := []RemovedTopic{{Name: s.Topic}}
		err := c.RemoveQueues(caller, s.Group, topics)
		return none, cmp.Or(err, topics[0].Err)
	}
	var offsets []Offset
	for _, o := range g.Offsets {
		offsets = append(offsets, Offset{Partition: broker.Named(o.Topic, o.Partition)})
	}
	err = c.DeleteOffsets(caller, s.Group, offsets)
	return none, explainRefusal(s.Group, cmp.Or(err, firstRefusal(offsets)))
}

// firstRefusal returns the first per-partition error in offsets, or nil.
func firstRefusal(offsets []Offset) (err error) {
	for i := range offsets {
		err = cmp.Or(err, offsets[i].Err)
	}
	return err
}

// explainRefusal turns a bare error code about a group into a message for users of the admin API. The state machine
// returns bare codes because Kafka's protocol has no field for a message.
func explainRefusal(group string, err error) error {
	switch err {
	case errcode.UnknownGroup:
		return errcode.New(errcode.UnknownGroup, "group %.250q does not exist", group)
	case errcode.GroupNotEmpty, errcode.Subscribed, errcode.UnknownMember, errcode.Rebalancing:
		return errcode.New(errcode.GroupNotEmpty,
			"group %.250q has members: stop them first (static and crashed ones stay until their sessions end)", group)
	}
	return err
}
