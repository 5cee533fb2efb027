package server

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/scram"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/admin"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/server/internal/settings"
)

// setupPause is the time between two attempts to create the users and topics of a [Setup].
const setupPause = 50 * time.Millisecond

// noTimeout makes [broker.Caller.ReadIndex] wait for the leader until the Raft node itself gives up.
const noTimeout = 0

// Setup lists the first user and the topics that a member creates at each start, as soon as its cluster has a leader.
// Existing users and topics are left unchanged. Until the setup is done, the member is not ready, and does not
// auto-create topics for Kafka clients. The zero value creates nothing.
type Setup struct {
	// Admin is the name of the first user, an administrator, and AdminPassword is its password. They have no effect on
	// a cluster that has users. If Admin is set, clients must authenticate from the start.
	Admin, AdminPassword string
	// Topics are created if they do not exist.
	Topics []Topic
}

// Topic describes a topic that the server creates at startup if it does not exist. See [Setup].
type Topic struct {
	Name       string
	Partitions int               // 0: Options.DefaultPartitions
	Settings   map[string]string // by Kafka's names, such as retention.ms
}

// Validate returns an error that names every invalid field of s.
func (s *Setup) Validate() error {
	var errs []error
	if s.Admin != "" && s.AdminPassword == "" {
		errs = append(errs, fmt.Errorf("user %q: needs a password", s.Admin))
	} else if s.Admin != "" {
		errs = append(errs, auth.CheckNewName(s.Admin))
	}
	for _, t := range s.Topics {
		errs = append(errs, t.Validate())
	}
	return errors.Join(errs...)
}

// Validate checks the topic's name, number of partitions and settings, as far as that is possible without a cluster.
func (t *Topic) Validate() error {
	errs := []error{broker.CheckName(t.Name)}
	if wire.ReservedTopic(t.Name) {
		errs = append(errs, errors.New("the server keeps this name for itself"))
	}
	if t.Partitions < 0 || t.Partitions > MaxTopicPartitions {
		errs = append(errs, fmt.Errorf("%s: must be 1 to %d", units.Count(t.Partitions, "partition"),
			MaxTopicPartitions))
	}
	for _, name := range slices.Sorted(maps.Keys(t.Settings)) {
		setting, err := catalog.FindSetting(name)
		if err == nil {
			_, err = catalog.SettingValue{Setting: setting, Value: t.Settings[name], Op: catalog.Set}.Normalize()
		}
		errs = append(errs, err)
	}
	if err := cmp.Or(errs...); err != nil {
		return fmt.Errorf("topic %.100q: %w", t.Name, err)
	}
	return nil
}

func (s *Setup) empty() bool { return s.Admin == "" && len(s.Topics) == 0 }

// transientErrors are the errors after which creating the initial user and topics is retried, because they go away once
// the cluster has a leader and a quorum.
var transientErrors = []errcode.Kind{
	errcode.NotLeader,
	errcode.NotEnoughReplicas,
	errcode.QuorumFailed,
	errcode.Timeout,
	errcode.Overloaded,
}

// setUp creates the user and the topics of MemberOptions.Setup, and retries after transient errors. Any other error
// only leaves a warning in the status, so that the node still serves the topics that exist.
func (in *instance) setUp() {
	defer in.setup.running.Store(false)
	for _, step := range []func(*broker.Caller) error{in.createAdmin, in.createTopics} {
		err := in.trySetup(step)
		for err != nil && slices.Contains(transientErrors, errcode.Of(err).Kind) {
			if limit.Sleep(in.broker.Limits.Stopping, setupPause) != nil {
				return
			}
			err = in.trySetup(step)
		}
		if err != nil {
			warning := fmt.Sprintf("the setup has failed: %v; correct this, and restart the node", err)
			in.member.logger.Error(warning)
			in.setup.warning.Store(&warning)
		}
	}
}

// trySetup waits until the node has caught up with its cluster, and then runs step once, with the server's own
// permissions.
func (in *instance) trySetup(step func(*broker.Caller) error) error {
	system := in.broker.System()
	defer system.Meter.Close()
	if _, err := system.ReadIndex(noTimeout); err != nil {
		return err
	}
	return step(&system)
}

// createAdmin adds the administrator of MemberOptions.Setup, unless the cluster already has users.
func (in *instance) createAdmin(system *broker.Caller) error {
	setup := &in.member.opts.Setup
	if setup.Admin == "" {
		return nil
	}
	if users, err := in.admin.Users.Table(system, api.PermissionDescribe); err != nil || len(users.List()) > 0 {
		return err
	}
	if !utf8.ValidString(setup.AdminPassword) { // nobody could type it
		return fmt.Errorf("add user %s: the password is not UTF-8: save its file as UTF-8", setup.Admin)
	}
	err := in.admin.Users.Change(system, auth.UserChange{
		Op:          auth.UserAdd,
		Name:        setup.Admin,
		Credentials: scram.NewCredentials(setup.AdminPassword),
	})
	if err == nil {
		return nil
	}
	// All nodes run the setup at once. Catch up with the leader, to see whether another node has added the user.
	if _, failed := system.ReadIndex(noTimeout); failed != nil {
		return failed
	}
	if users, err := in.admin.Users.Table(system, api.PermissionDescribe); err == nil && len(users.List()) > 0 {
		return nil // another node was faster
	}
	return fmt.Errorf("add user %s: %w", setup.Admin, err)
}

// createTopics creates those topics of MemberOptions.Setup that do not exist yet, and returns the first error.
func (in *instance) createTopics(system *broker.Caller) (err error) {
	o := &in.member.opts
	var changes []admin.Change
	for _, t := range o.Setup.Topics {
		if _, exists := in.node.Catalog().Lookup(t.Name); exists {
			continue
		}
		change := admin.Change{
			Op:         api.CreateTopic,
			Name:       t.Name,
			Partitions: uint32(cmp.Or(int64(t.Partitions), in.broker.Settings.Get(settings.DefaultPartitions))),
		}
		for name, value := range t.Settings {
			change.Settings = append(change.Settings, admin.SettingChange{Name: name, Value: value})
		}
		changes = append(changes, change)
	}
	for request := range slices.Chunk(changes, api.MaxTopics) {
		const dryRun = false
		_ = in.admin.Topics.Change(system, request, dryRun) // errors are stored in each change
		for _, change := range request {
			if err == nil && change.Err != nil && !errors.Is(change.Err, errcode.TopicExists) {
				err = fmt.Errorf("create topic %s: %w", change.Name, change.Err)
			}
		}
	}
	return err
}
