package client

import (
	"context"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// This file lists and changes topics.

// Topics iterates over all topics, sorted bytewise by name. It fetches them page by page, so it may miss topics that
// are created meanwhile. An error, which is an [*OpError], ends the iteration.
func (c *Client) Topics(ctx context.Context) iter.Seq2[*Topic, error] {
	return func(yield func(*Topic, error) bool) {
		for t, err := range c.listTopics(ctx, withoutUsage) {
			if err != nil {
				yield(nil, err)
			} else if !yield(c.newTopic(t), nil) {
				return
			}
		}
	}
}

// DescribeTopics is like [Client.Topics], but returns each topic's settings and the offsets and sizes of its
// partitions. The settings are omitted if the user is not allowed to see them.
func (c *Client) DescribeTopics(ctx context.Context) iter.Seq2[api.Topic, error] {
	return c.listTopics(ctx, withUsage)
}

// listTopics iterates over all topics page by page, including offsets, sizes and settings if usage is true.
func (c *Client) listTopics(ctx context.Context, usage bool) iter.Seq2[api.Topic, error] {
	return func(yield func(api.Topic, error) bool) {
		after := ""
		for {
			lookup := api.TopicLookup{After: after, Usage: usage}
			found, err := callAs(ctx, c, errorContext{op: opTopics}, api.LookUpTopics, lookup)
			if err != nil {
				yield(api.Topic{}, err)
				return
			}
			for _, t := range found.Topics {
				after = t.Name
				if len(t.Partitions) > 0 && !yield(t, nil) {
					return
				}
			}
			if !found.More || len(found.Topics) == 0 {
				return
			}
		}
	}
}

// findTopic looks up a topic by name, including offsets, sizes and settings if usage is true.
func (c *Client) findTopic(ctx context.Context, name string, usage bool) (api.Topic, error) {
	lookup := api.TopicLookup{Names: []string{name}, Usage: usage}
	r, err := newCall(c.readLink, errorContext{op: opTopics}, api.LookUpTopics, lookup)
	if err != nil {
		return api.Topic{}, err
	}
	return doWithCatchUp(ctx, c.readLink, r, func(payload []byte) (api.Topic, error) {
		m, err := api.LookUpTopics.Result(payload)
		switch {
		case err != nil:
			return api.Topic{}, err
		case len(m.Topics) != 1 || len(m.Topics[0].Partitions) == 0:
			return api.Topic{}, &UnknownTopicError{Topic: name}
		}
		return m.Topics[0], nil
	})
}

// UnknownTopicError is the cause of an [OpError] if a topic that was looked up by its name does not exist.
type UnknownTopicError struct {
	Topic string
}

// Error implements error.
func (e *UnknownTopicError) Error() string { return e.Unwrap().Error() }

// Unwrap returns a [*wire.Error] with the code that a server sends for an unknown topic.
func (e *UnknownTopicError) Unwrap() error {
	return &wire.Error{Code: wire.CodeUnknownTopic, Message: fmt.Sprintf("topic %q does not exist", e.Topic)}
}

// Settings maps Kafka's config names, such as "retention.ms", to values. An empty value selects the server's default.
// docs/reference/settings-topics.md lists the settings of topics.
type Settings map[string]string

// CreateTopics creates topics, each with the given number of partitions (1 to 10,000). A name consists of 1 to 249 of
// the characters a-z, A-Z, 0-9, ".", "_" and "-". Any number of names may be given: the client splits them into
// requests of up to 10,000.
//
// If some topics cannot be created, the others still are, and the error is a [TopicErrors]. Other errors are
// [*OpError]s. After [ErrMaybeApplied], some topics may have been created.
//
// If a response is lost, the client retries. It then cannot tell whether its first attempt created a topic, so it
// treats an existing topic with the requested number of partitions as a success.
func (c *Client) CreateTopics(ctx context.Context, partitions int, names ...string) error {
	return c.CreateTopicsWith(ctx, partitions, nil, names...)
}

// CreateTopicsWith is like [Client.CreateTopics], for topics with settings.
func (c *Client) CreateTopicsWith(ctx context.Context, partitions int, s Settings, names ...string) error {
	change := api.TopicChange{Op: api.CreateTopic, Partitions: clampUint32(partitions), Settings: s.changes()}
	return c.changeTopics(ctx, opCreateTopics, change, names)
}

// AlterTopics changes settings of topics. Other settings keep their values. [Client.CreateTopics] lists
// the errors.
func (c *Client) AlterTopics(ctx context.Context, s Settings, names ...string) error {
	return c.changeTopics(ctx, opAlterTopics, api.TopicChange{Op: api.AlterTopic, Settings: s.changes()}, names)
}

// changes converts the settings to the form that a request needs, sorted by name.
func (s Settings) changes() (changes []api.SettingChange) {
	for _, name := range slices.Sorted(maps.Keys(s)) {
		changes = append(changes, api.SettingChange{Name: name, Value: s[name]})
	}
	return changes
}

// DeleteTopics deletes topics with all their records. The topic "default" cannot be deleted. For up to an hour,
// [api.UndeleteTopic] can bring a topic back. Errors are like those of [Client.CreateTopics].
func (c *Client) DeleteTopics(ctx context.Context, names ...string) error {
	return c.changeTopics(ctx, opDeleteTopics, api.TopicChange{Op: api.DeleteTopic}, names)
}

// PurgeTopics is like [Client.DeleteTopics], but the topics cannot be undeleted.
func PurgeTopics(ctx context.Context, c *Client, names ...string) error {
	return c.changeTopics(ctx, opDeleteTopics, api.TopicChange{Op: api.DeleteTopic, Purge: true}, names)
}

// SetPartitions increases the number of partitions of a topic. Most keys then map to a different partition (see
// [Topic.PartitionFor]), so a key's new records are not ordered relative to its old ones. Errors are as for
// [Client.CreateTopics].
func (c *Client) SetPartitions(ctx context.Context, name string, partitions int) error {
	change := api.TopicChange{Op: api.GrowTopic, Partitions: clampUint32(partitions)}
	return c.changeTopics(ctx, opSetPartitions, change, []string{name})
}

// changeTopics makes the same change to all named topics.
func (c *Client) changeTopics(ctx context.Context, op Op, change api.TopicChange, names []string) error {
	changes := make([]api.TopicChange, len(names))
	for i, name := range names {
		changes[i] = change
		changes[i].Name = name
	}
	return c.sendChanges(ctx, op, changes)
}

// sendChanges sends topic changes in as few requests as possible, and returns those that the server rejects as
// TopicErrors. All changes must have the same settings, because the first is used to estimate the size of a request.
func (c *Client) sendChanges(ctx context.Context, op Op, changes []api.TopicChange) error {
	var refused TopicErrors
	begun := false // an earlier request has succeeded
	changesPerRequest := api.MaxTopics
	if len(changes) > 0 {
		// Count the settings too, so that a request fits in a frame and in the server's memory.
		changesPerRequest = max(changesPerRequest/(1+len(changes[0].Settings)), 1)
	}
	for part := range slices.Chunk(changes, changesPerRequest) {
		errs, err := c.sendPart(ctx, op, part)
		if err != nil && begun {
			return markMaybeApplied(err)
		}
		if err != nil {
			return err
		}
		begun = true
		for i, e := range errs {
			if e != nil {
				refused = append(refused, &TopicError{Op: op, Topic: part[i].Name, Err: e})
			}
		}
	}
	if len(refused) > 0 {
		return refused
	}
	return nil
}

// sendPart sends topic changes in a single request. It returns the server's error for each change, or nil for success.
func (c *Client) sendPart(ctx context.Context, op Op, changes []api.TopicChange) ([]*wire.Error, error) {
	r, err := newCall(c.leaderLink, errorContext{op: op}, api.ChangeTopics, api.TopicChanges{Changes: changes})
	if err != nil {
		return nil, err
	}
	errs, err := doChange(ctx, c.leaderLink, r, func(payload []byte) ([]*wire.Error, error) {
		result, err := api.ChangeTopics.Result(payload)
		errs := make([]*wire.Error, len(changes))
		for _, e := range result.Refused {
			if e.Index < 0 || e.Index >= len(errs) {
				return nil, fmt.Errorf("response refuses change %d, but the request has %d", e.Index, len(errs))
			}
			errs[e.Index] = &wire.Error{Code: e.Code, Message: e.Message}
		}
		return errs, err
	})
	if err == nil && r.maybeProcessed {
		// The request was retried, so an error such as "topic exists" may only mean that an earlier attempt succeeded.
		// Clear such errors. If that check itself fails, the outcome is unknown.
		err = markMaybeApplied(c.clearRetryErrors(ctx, changes, errs))
	}
	return errs, err
}

// clearRetryErrors removes the spurious errors that a retried request gets if its first attempt has succeeded
// unnoticed. errs[i] is the server's error for changes[i], and is set to nil in two cases:
//   - A deletion failed with "unknown topic".
//   - A creation failed with "topic exists", and the topic has the requested partitions, settings and import state.
func (c *Client) clearRetryErrors(ctx context.Context, changes []api.TopicChange, errs []*wire.Error) error {
	var exist []int // indexes in changes
	for i, e := range errs {
		switch {
		case e == nil:
		case changes[i].Op == api.DeleteTopic && e.Code == wire.CodeUnknownTopic:
			errs[i] = nil
		case changes[i].Op == api.CreateTopic && e.Code == wire.CodeTopicExists:
			exist = append(exist, i)
		}
	}
	// Look up the existing topics. A response may cover only the first few names, so repeat for the rest.
	for len(exist) > 0 {
		var names []string
		for _, i := range exist {
			names = append(names, changes[i].Name)
		}
		topics, err := describeSomeTopics(ctx, c.leaderLink, names)
		if err != nil {
			return err
		}
		for k, t := range topics {
			if i := exist[k]; matchesCreation(t, &changes[i]) {
				errs[i] = nil
			}
		}
		exist = exist[len(topics):]
	}
	return nil
}

// describeSomeTopics looks up topics with their settings, in the order of names. It returns as many as the server puts
// into one response, and at least one.
func describeSomeTopics(ctx context.Context, l *link, names []string) ([]api.Topic, error) {
	r, err := newCall(l, errorContext{op: opTopics}, api.LookUpTopics, api.TopicLookup{Names: names, Usage: true})
	if err != nil {
		return nil, err
	}
	return doRequest(ctx, l, r, func(payload []byte) ([]api.Topic, error) {
		found, err := api.LookUpTopics.Result(payload)
		if n := len(found.Topics); err == nil && (n == 0 || n > len(names)) {
			err = fmt.Errorf("response has %d topics, but the request has %d", n, len(names))
		}
		return found.Topics, err
	})
}

// matchesCreation reports whether an existing topic is what the given request would have created.
func matchesCreation(t api.Topic, create *api.TopicChange) bool {
	sameImport := t.Source == create.Source && t.Importing == create.Import
	return sameImport && len(t.Partitions) == int(create.Partitions) && hasOverrides(t, create.Settings)
}

// hasOverrides reports whether t overrides each of the settings with the given value, ignoring spaces in that value.
// Settings with an empty value are skipped.
func hasOverrides(t api.Topic, settings []api.SettingChange) bool {
	for _, s := range settings {
		want := api.Setting{Name: s.Name, Value: strings.ReplaceAll(s.Value, " ", ""), Overridden: true}
		if s.Value != "" && !slices.Contains(t.Settings, want) {
			return false
		}
	}
	return true
}

// TopicErrors has an error for each topic that could not be changed, in the order of the names.
type TopicErrors []*TopicError

// maxShownErrors is the number of errors in the text of [TopicErrors].
const maxShownErrors = 3

// Error returns the first errors, and how many others there are.
func (e TopicErrors) Error() string {
	var texts []string
	for _, err := range e[:min(len(e), maxShownErrors)] {
		texts = append(texts, err.Error())
	}
	if more := len(e) - maxShownErrors; more > 0 {
		texts = append(texts, fmt.Sprintf("and %d more", more))
	}
	return strings.Join(texts, "; ")
}

// Unwrap returns the errors.
func (e TopicErrors) Unwrap() []error {
	errs := make([]error, len(e))
	for i, err := range e {
		errs[i] = err
	}
	return errs
}

// TopicError says why a topic could not be changed.
type TopicError struct {
	Op    Op // such as "create topic"
	Topic string
	// Err is the server's reason. Its code is [wire.CodeTopicExists], [wire.CodeUnknownTopic] or
	// [wire.CodeInvalidTopic].
	Err *wire.Error
}

// Error returns the topic and the reason.
func (e *TopicError) Error() string { return fmt.Sprintf("%s %q: %s", e.Op, e.Topic, e.Err.Message) }

// Unwrap returns the reason, and [ErrUnknownTopic] if it applies.
func (e *TopicError) Unwrap() []error {
	tree := []error{e.Err}
	if e.Err.Code == wire.CodeUnknownTopic {
		tree = append(tree, ErrUnknownTopic)
	}
	return tree
}
