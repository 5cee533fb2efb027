package admin

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/replication/statelog"
	"github.com/zue-log/zue/server/internal/audit"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
)

// Approximate memory, in bytes, for a refused change, and for one of its settings.
const (
	changeMemory  = limit.TextFactor * errcode.MaxMessage
	settingMemory = 200
)

// Change is a request to create, delete, grow or reconfigure one topic, together with its result.
type Change struct {
	Op         api.TopicOp
	Name       string
	ID         broker.TopicID // unless it is zero, the topic must have this id
	Partitions uint32         // that the topic will have, if it is created or grows
	Settings   []SettingChange
	// ReplicationFactor, unless it is 0, is the number of replicas to report to Kafka's clients from now on. It must be
	// 0 unless [Topics.StoresReplicationFactors].
	ReplicationFactor uint16
	// Purge makes a deletion final at once.
	Purge bool
	// Replace makes [api.AlterTopic] remove all other settings.
	Replace bool
	// Import makes the change a step of an import from another system. Creating the topic then begins the import from
	// Source, altering it finishes the import, and deleting it aborts the import. First is the cluster-wide number of
	// the topic's first partition, which tells it from a re-created topic of the same name: see [api.TopicChange].
	Import bool
	Source string
	First  uint32
	// ProtocolErr is an error that the protocol handler has found, such as an invalid replication factor. As in Kafka,
	// it is reported only if the topic's name and settings are valid.
	ProtocolErr error
	// Automatic marks the creation of a topic that a client merely uses. It is the same in all changes of a request.
	Automatic bool

	// Err is why the change was refused, or why its outcome is unknown. If the caller sets it, the change is
	// skipped.
	Err error
}

var (
	errManyChanges   = errcode.New(errcode.InvalidRequest, "a request can change at most %d topics", api.MaxTopics)
	errPartitionRate = errcode.New(errcode.InvalidTopic,
		"this user has created too many partitions, and may create only %d per second: retry later",
		limit.PartitionsPerSecond)
)

// catalogOps maps each kind of topic change from its form in the API to its form in the replicated metadata.
var catalogOps = map[api.TopicOp]catalog.Op{
	api.CreateTopic: catalog.Create,
	api.DeleteTopic: catalog.Delete,
	api.GrowTopic:   catalog.Grow,
	api.AlterTopic:  catalog.Alter,
}

// changePermissions has the permission that each kind of change needs.
var changePermissions = map[catalog.Op]api.Permission{
	catalog.Create: api.PermissionCreate, catalog.Delete: api.PermissionDelete, catalog.Grow: api.PermissionAlter,
	catalog.Alter: api.PermissionAlterConfigs, catalog.Replace: api.PermissionAlterConfigs,
}

// checkPermission checks that the caller has the permission for a change.
func checkPermission(c *broker.Caller, ch *Change) error {
	return authorizeChange(c, &catalog.Change{
		Op: catalogOps[ch.Op], Name: ch.Name, Import: ch.Import, ReplicationFactor: ch.ReplicationFactor,
	})
}

// authorizeChange checks that the caller has the permission for a topic change. Imports require an administrator.
func authorizeChange(c *broker.Caller, ch *catalog.Change) error {
	if ch.Import && !c.Administrator() {
		return c.CheckAdministrator()
	}
	if ch.Op == catalog.Undelete {
		creation := catalog.Change{Op: catalog.Create, Name: ch.NewName}
		return cmp.Or(c.CheckTopic(api.PermissionDelete, ch.Name), c.CheckTopic(api.PermissionRead, ch.Name),
			authorizeChange(c, &creation))
	}
	// As in Kafka, a reassignment needs a permission on the cluster, and none on the topic.
	if ch.Op != catalog.Create && ch.ReplicationFactor > 0 {
		err := c.CheckCluster(api.PermissionAlter)
		if onlyReassigns := ch.Op == catalog.Alter && len(ch.Settings) == 0; err != nil || onlyReassigns {
			return err
		}
	}
	permission := cmp.Or(changePermissions[ch.Op], api.PermissionAdmin)
	if err := c.CheckTopic(permission, ch.Name); err != nil {
		return err
	}
	if err := bindSchedule(c, ch); err != nil {
		return err
	}
	return c.AuditCheck(audit.CheckTopicChange(ch), permission, api.TopicResource, ch.Name)
}

// Change creates, deletes and alters topics. The changes are committed together, but each is authorized and can
// fail on its own, which sets its Err. A follower forwards them to the leader, and waits until it has replicated them.
// With dryRun, the changes are only validated.
//
// If the request as a whole has failed, Change also returns the error.
func (tp *Topics) Change(c *broker.Caller, changes []Change, dryRun bool) error {
	request := topicChanges{DryRun: dryRun, Administrator: c.Administrator()}
	var pending []*Change
	settings := tp.Settings(c)
	for i := range changes {
		ch := &changes[i]
		if ch.Err != nil {
			continue
		}
		if len(pending) == api.MaxTopics {
			ch.Err = errManyChanges
			continue
		}
		var checked catalog.Change
		checked, ch.Err = tp.checkChange(c, settings, ch)
		if ch.Op == api.CreateTopic && !dryRun && errors.Is(ch.Err, errcode.InvalidSetting) {
			tp.refused.add(ch.Name)
		}
		if ch.Err == nil {
			request.Automatic = ch.Automatic && tp.broker.Catalog.Level() >= catalog.SafeDefaultsLevel
			pending = append(pending, ch)
			request.Changes = append(request.Changes, checked)
		}
	}
	if len(pending) == 0 {
		return c.Err
	}
	refused, err := tp.changeWithinLimits(c, request)
	for i, ch := range pending {
		ch.Err = err
		if err == nil && refused[i] != nil {
			ch.Err = refused[i]
		}
	}
	return err
}

// catalogChange converts a topic change, except for its settings, to the form in which it is committed to the log.
func (tp *Topics) catalogChange(ch *Change) catalog.Change {
	converted := catalog.Change{
		Op:         catalogOps[ch.Op],
		Name:       ch.Name,
		ID:         ch.ID,
		Partitions: ch.Partitions,
		Import:     ch.Import,
		Source:     ch.Source,

		ReplicationFactor: ch.ReplicationFactor,
	}
	if ch.Purge && tp.broker.Catalog.Level() >= catalog.SafeDefaultsLevel { // below it, each deletion is final
		converted.HideAt = purgeAtOnce
	}
	if ch.Replace {
		converted.Op = catalog.Replace
	}
	if ch.Import && (ch.Op == api.AlterTopic || ch.First != 0) {
		// An import names its topic by the number of the first partition. Derive the topic id from that number, so that
		// the change cannot apply to a recreated topic of the same name.
		converted.ID = tp.broker.Catalog.TopicID(catalog.Topic{Partitions: []uint32{ch.First}})
	}
	return converted
}

// checkChange validates a topic change as far as any node can, and converts it to the form in which it is committed.
// This keeps invalid and oversized changes from being forwarded to the leader.
func (tp *Topics) checkChange(c *broker.Caller, settings *Settings, ch *Change) (checked catalog.Change, err error) {
	if err := cmp.Or(checkPermission(c, ch), broker.CheckName(ch.Name)); err != nil {
		return checked, err
	}
	checked = tp.catalogChange(ch)
	// unsupported is the error for a value that is valid in Kafka, but that this cluster cannot honour.
	values, unsupported, err := settings.parse(ch.Settings)
	checked.Settings = values
	_, exists := tp.broker.Catalog.Lookup(ch.Name)
	if unsupported != nil && ch.Op == api.AlterTopic && !exists {
		unsupported = missingTopic(c, ch.Name) // as Kafka responds
	}
	err = cmp.Or(err, unsupported, ch.ProtocolErr, bindSchedule(c, &checked))
	switch {
	case ch.Op != api.CreateTopic:
		return checked, err
	case exists && err != nil: // many programs create their topics at each start, and ignore only this error
		return checked, tp.broker.Error(fmt.Errorf("%w: %q", catalog.ErrExists, ch.Name))
	case exists:
		return checked, nil // the leader decides
	}
	return checked, cmp.Or(tp.checkCollision(ch.Name), err, checkScheduleName(&checked))
}

// checkCollision refuses the name of a new topic if Kafka would confuse it with that of another one.
func (tp *Topics) checkCollision(name string) error {
	if tp.broker.Catalog.CollidingTopic(name) == "" {
		return nil
	}
	return errcode.New(errcode.InvalidTopic,
		"name %q: a topic has the same name, except for '.' and '_', which Kafka forbids", name)
}

// CreateOffsetsTopic creates __consumer_offsets unless it exists. Otherwise the first request of a consumer group would
// create it. It requires the describe permission on that topic.
func (tp *Topics) CreateOffsetsTopic(c *broker.Caller) error {
	if _, err := c.Topic(wire.OffsetsTopic); !errors.Is(err, errcode.UnknownTopic) {
		return err
	}
	creation := []catalog.Change{statelog.Creation(wire.OffsetsTopic)}
	refused, err := tp.changeWithinLimits(c, topicChanges{Administrator: true, Changes: creation})
	if err == nil && refused[0] != nil && refused[0].Kind != errcode.TopicExists {
		return refused[0]
	}
	return err
}

// changeWithinLimits enforces the user's limits on this node, and then has the leader commit the topic changes. It
// returns nil or an error for each change. Administrators are exempt from the rate limit on new partitions, since they
// could delete all topics anyway.
func (tp *Topics) changeWithinLimits(c *broker.Caller, request topicChanges) (refused []*errcode.Error, err error) {
	limits := tp.broker.Limits
	owner := c.Meter.Owner()
	size := 0
	for i := range request.Changes {
		size += changeMemory + len(request.Changes[i].Settings)*settingMemory
	}
	if err := c.Meter.Take(size); err != nil {
		return nil, err
	}
	leave, err := c.Meter.EnterChange()
	if err != nil {
		return nil, err
	}
	defer leave()
	if request.addsPartitions() && !request.Administrator && !limits.Created.Allows(owner) {
		limits.Reached.Partitions.Add()
		return nil, errPartitionRate
	}
	refused, forwarded, err := broker.CallOnce(c, commitTopics, request)
	if err == nil && len(refused) != len(request.Changes) {
		err = errcode.New(errcode.IO, "the leader returned results for %d of %s",
			len(refused), units.Count(len(request.Changes), "change"))
	}
	if err != nil || request.DryRun {
		return refused, err
	}
	for i := range refused {
		if refused[i] == nil && !request.Administrator {
			// Charge the rate limit. A topic that grows from 4 to 6 partitions counts as 6, because a follower cannot
			// tell how many are new.
			limits.Created.Add(owner, int(request.Changes[i].Partitions))
		}
	}
	if forwarded {
		// The leader has made the changes. Wait until this node has them, too.
		_, _ = tp.broker.ReadIndex(limits.Stopping) // the changes are committed even if this fails
	}
	return refused, nil
}

// topicChanges is a request to the leader to commit, or with DryRun only to validate, changes of topics.
type topicChanges struct {
	Changes               []catalog.Change
	DryRun, Administrator bool
	// Automatic says that the changes create topics which a client merely uses. It needs [catalog.SafeDefaultsLevel].
	Automatic bool `json:",omitempty"`
}

// addsPartitions reports whether any of the changes asks for new partitions.
func (r *topicChanges) addsPartitions() bool {
	return slices.ContainsFunc(r.Changes, func(ch catalog.Change) bool { return ch.Partitions > 0 })
}

// authorizeChanges checks the permissions on the leader, because a follower may have outdated users.
func authorizeChanges(c *broker.Caller, request topicChanges) error {
	for i := range request.Changes {
		ch := &request.Changes[i]
		if ch.Op == catalog.Create && ch.Name == wire.OffsetsTopic {
			continue // the server's own change: see CreateOffsetsTopic
		}
		if err := authorizeChange(c, ch); err != nil {
			return err
		}
	}
	return nil
}

// commitTopics is the internal operation that asks the leader to change topics.
var commitTopics = api.Op[topicChanges, []*errcode.Error]{Name: "topic.commit", OnLeader: true}

// commitTopics authorizes and commits topic changes on the leader. It returns nil or an error for each change.
func (tp *Topics) commitTopics(c *broker.Caller, request topicChanges) (refused []*errcode.Error, err error) {
	if err := authorizeChanges(c, request); err != nil {
		return nil, err
	}
	b := tp.broker
	// On a full disk, only administrators may change topics, and nobody may add partitions. The append enforces the
	// second rule, so only a dry run needs to check it here.
	if !request.Administrator || (request.DryRun && request.addsPartitions()) {
		if err := tp.checkFreeSpace(); err != nil {
			return nil, err
		}
	}
	var errs []error
	if !request.DryRun {
		errs, err = tp.appendUnlessRefused(c, request)
	} else if _, err = b.ReadIndex(b.Limits.Stopping); err == nil {
		errs = b.Catalog.Check(request.Changes)
	}
	refused = make([]*errcode.Error, len(errs))
	for i, e := range errs {
		if errors.Is(e, catalog.ErrPartitions) && !request.DryRun {
			b.Limits.Reached.Partitions.Add()
		}
		if e != nil {
			refused[i] = errcode.Of(b.Error(e))
		}
	}
	return refused, err
}

// appendUnlessRefused is like appendAuditedChanges, but does not automatically create a topic in [refusedTopics].
func (tp *Topics) appendUnlessRefused(c *broker.Caller, request topicChanges) ([]error, error) {
	all := request.Changes
	errs := make([]error, len(all))
	var positions []int // in all, of the changes that remain
	request.Changes = nil
	for i, ch := range all {
		if request.Automatic {
			errs[i] = tp.refused.check(ch.Name)
		}
		if errs[i] == nil {
			positions = append(positions, i)
			request.Changes = append(request.Changes, ch)
		}
	}
	if len(positions) == 0 {
		return errs, nil
	}
	results, err := tp.appendAuditedChanges(c, request)
	for k, result := range results {
		errs[positions[k]] = result
		if result == nil {
			tp.refused.remove(request.Changes[k].Name)
		}
	}
	return errs, err
}

// appendAuditedChanges commits topic changes after their audit records. It returns nil or an error for each change.
func (tp *Topics) appendAuditedChanges(c *broker.Caller, request topicChanges) (refused []error, err error) {
	b := tp.broker
	if !c.Auditing() {
		return tp.appendChanges(c.Requester(), request.Changes)
	}
	// Programs create their topics at each start, and retry on a full disk. Such requests change nothing, and would
	// flood the audit log.
	if _, err := b.ReadIndex(b.Limits.Stopping); err != nil {
		return nil, err
	}
	refused = b.Catalog.Check(request.Changes)
	if !slices.Contains(refused, nil) {
		return refused, nil
	}
	kind := audit.Cleanup
	events := make([]audit.Event, len(request.Changes))
	for i, ch := range request.Changes {
		if ch.Partitions > 0 && refused[i] == nil {
			if b.DiskFull() && ch.Name != wire.OffsetsTopic {
				return nil, core.ErrDiskFull
			}
			kind = audit.Ordinary
		}
		events[i] = audit.Event{Name: topicEvent(&ch), Attrs: topicAttrs(&ch)}
	}
	err = c.Audited(kind, events, func() (err error) {
		refused, err = tp.appendChanges(c.Requester(), request.Changes)
		for i := range refused {
			events[i].Err = refused[i]
		}
		return err
	})
	return refused, err
}

// appendChanges appends topic changes to the log as one entry, waits for the commit, and writes their audit lines. It
// returns nil or an error for each change.
func (tp *Topics) appendChanges(by broker.Requester, changes []catalog.Change) (refused []error, err error) {
	if slices.ContainsFunc(changes, func(ch catalog.Change) bool { return ch.Op == catalog.Delete }) {
		changes = deletedTopics{tp}.postpone(changes)
		end := tp.broker.BeginTopicDeletion()
		defer end()
	}
	a := core.NewChanges(changes...)
	err = tp.broker.Node.Append(tp.broker.Limits.Aborted, a)
	if changes[0].Op == catalog.Undelete {
		tp.broker.Storage.NoteUndelete()
	}
	offset := tp.broker.OffsetOf(a, err)
	if err == nil {
		refused = a.ChangeErrors
	}
	for i := range changes {
		if err != nil || refused[i] == nil {
			tp.broker.LogChangeAt(offset, by, err, topicEvent(&changes[i]), topicAttrs(&changes[i])...)
		}
	}
	return refused, err
}

// checkFreeSpace returns an error if the disks are so full that the remaining space is reserved for deleting records.
// The node still accepts trims and changes of settings then, but enough of them would fill the disks and stop all
// nodes, so callers use this check to restrict them to administrators.
func (tp *Topics) checkFreeSpace() error {
	st, err := tp.broker.Cluster.Status()
	if err == nil && st.DiskFull {
		return tp.broker.Error(fmt.Errorf(
			"only an administrator may change topics now, and none may add partitions: %w", core.ErrDiskFull))
	}
	return err
}
