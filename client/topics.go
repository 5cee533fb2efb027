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

// Topics returns all topics, in the order of the bytes of their names. It gets them in steps, so it may miss topics
// that are created in the meantime. The error of a step, an [*OpError], ends the iteration.
func (c *Client) Topics(ctx context.Context) iter.Seq2[*Topic, error] {
	return func(yield func(*Topic, error) bool) {
		for t, err := range c.listTopics(ctx, false) {
			if err != nil {
				yield(nil, err)
			} else if !yield(c.newTopic(t), nil) {
				return
			}
		}
	}
}

// DescribeTopics is like [Client.Topics], but returns the usage of the partitions and the settings of each topic. A topic has no
// settings if the user may not see them.
func (c *Client) DescribeTopics(ctx context.Context) iter.Seq2[api.Topic, error] {
	return c.listTopics(ctx, true)
}

func (c *Client) listTopics(ctx context.Context, usage bool) iter.Seq2[api.Topic, error] {
	return func(yield func(api.Topic, error) bool) {
		after := ""
		for {
			found, err := callAs(ctx, c, subject{op: OpTopics}, api.LookUpTopics, api.TopicLookup{After: after, Usage: usage})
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

// findTopic looks up a topic.
func (c *Client) findTopic(ctx context.Context, name string, usage bool) (api.Topic, error) {
	r, err := newCall(c.main, subject{op: OpTopics}, api.LookUpTopics, api.TopicLookup{Names: []string{name}, Usage: usage})
	if err != nil {
		return api.Topic{}, err
	}
	return ask(ctx, c.main, r, func(payload []byte) (api.Topic, error) {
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

// Settings are settings of a topic, by Kafka's names, such as "retention.ms". The empty value "" is the server's
// default. docs/reference/settings-topics.md lists all settings.
type Settings map[string]string

// CreateTopics creates topics with this number of partitions, from 1 to 10,000. A name has 1 to 249 of the characters
// a-z, A-Z, 0-9, ".", "_" and "-". There can be any number of names: the client sends up to 10,000 in a request.
//
// If some topics cannot be created, the others are nevertheless, and the error is [TopicErrors]. Other errors are
// [*OpError]s; with [ErrMaybeApplied], some topics may have been created.
//
// If the response is lost, the client tries again. Then it cannot know whether it has created a topic itself, so it
// accepts topics that exist with this number of partitions.
func (c *Client) CreateTopics(ctx context.Context, partitions int, names ...string) error {
	return c.CreateTopicsWith(ctx, partitions, nil, names...)
}

// CreateTopicsWith is like [Client.CreateTopics], for topics with settings.
func (c *Client) CreateTopicsWith(ctx context.Context, partitions int, s Settings, names ...string) error {
	return c.changeTopics(ctx, OpCreateTopics, api.TopicChange{Op: api.CreateTopic, Partitions: clampUint32(partitions), Settings: s.changes()}, names)
}

// AlterTopics changes settings of topics. Other settings keep their values. [Client.CreateTopics] lists
// the errors.
func (c *Client) AlterTopics(ctx context.Context, s Settings, names ...string) error {
	return c.changeTopics(ctx, OpAlterTopics, api.TopicChange{Op: api.AlterTopic, Settings: s.changes()}, names)
}

// changes returns the settings in the order of their names.
func (s Settings) changes() (changes []api.SettingChange) {
	for _, name := range slices.Sorted(maps.Keys(s)) {
		changes = append(changes, api.SettingChange{Name: name, Value: s[name]})
	}
	return changes
}

// DeleteTopics deletes topics with all their records. The topic "default" cannot be deleted. Errors are like those of
// [Client.CreateTopics].
func (c *Client) DeleteTopics(ctx context.Context, names ...string) error {
	return c.changeTopics(ctx, OpDeleteTopics, api.TopicChange{Op: api.DeleteTopic}, names)
}

// SetPartitions sets the number of partitions of a topic, which can only grow. Most keys move to other partitions: see
// [Topic.PartitionFor]. So the records of a key are no longer in one partition, and have no order. Errors are like
// those of [Client.CreateTopics].
func (c *Client) SetPartitions(ctx context.Context, name string, partitions int) error {
	return c.changeTopics(ctx, OpSetPartitions, api.TopicChange{Op: api.GrowTopic, Partitions: clampUint32(partitions)}, []string{name})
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

// sendChanges sends changes with the same settings, in as few requests as possible.
func (c *Client) sendChanges(ctx context.Context, op Op, changes []api.TopicChange) error {
	var refused TopicErrors
	begun := false // an earlier request has succeeded
	inRequest := api.MaxTopics
	if len(changes) > 0 {
		inRequest = max(inRequest/(1+len(changes[0].Settings)), 1) // so that the request fits in a frame, and in the server's memory
	}
	for part := range slices.Chunk(changes, inRequest) {
		errs, err := c.sendPart(ctx, op, part)
		if err != nil && begun {
			return uncertain(err)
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

// sendPart sends one request, and returns nil or the refusal for each change.
func (c *Client) sendPart(ctx context.Context, op Op, changes []api.TopicChange) ([]*wire.Error, error) {
	r, err := newCall(c.lead, subject{op: op}, api.ChangeTopics, api.TopicChanges{Changes: changes})
	if err != nil {
		return nil, err
	}
	errs, err := doChange(ctx, c.lead, r, func(payload []byte) ([]*wire.Error, error) {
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
	if err == nil && r.repeated {
		err = uncertain(c.acceptRepeated(ctx, changes, errs))
	}
	return errs, err
}

// acceptRepeated removes the errors of changes that an earlier attempt may have made: topics that are gone, or that
// exist with the wanted number of partitions, settings and import.
func (c *Client) acceptRepeated(ctx context.Context, changes []api.TopicChange, errs []*wire.Error) error {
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
	for len(exist) > 0 {
		m := api.TopicLookup{Usage: true}
		for _, i := range exist {
			m.Names = append(m.Names, changes[i].Name)
		}
		r, err := newCall(c.lead, subject{op: OpTopics}, api.LookUpTopics, m)
		if err != nil {
			return err
		}
		topics, err := do(ctx, c.lead, r, func(payload []byte) ([]api.Topic, error) {
			found, err := api.LookUpTopics.Result(payload)
			if n := len(found.Topics); err == nil && (n == 0 || n > len(exist)) {
				err = fmt.Errorf("response has %d topics, but the request has %d", n, len(exist))
			}
			return found.Topics, err
		})
		if err != nil {
			return err
		}
		for k, t := range topics {
			change := &changes[exist[k]]
			sameImport := t.Source == change.Source && t.Importing == change.Import
			if sameImport && len(t.Partitions) == int(change.Partitions) && !slices.ContainsFunc(change.Settings, func(s api.SettingChange) bool {
				return s.Value != "" && !slices.Contains(t.Settings, api.Setting{Name: s.Name, Value: strings.ReplaceAll(s.Value, " ", ""), Overridden: true})
			}) {
				errs[exist[k]] = nil
			}
		}
		exist = exist[len(topics):]
	}
	return nil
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
	Op    Op // [OpCreateTopics], [OpDeleteTopics], [OpSetPartitions] or [OpAlterTopics]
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
