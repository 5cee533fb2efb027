package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/net/wire"
)

// inherited lists the topic configs that are copied even if a Kafka topic only inherits them from its broker, because
// they decide which records it keeps and accepts. Zue's defaults may differ: Kafka keeps records for a week, and Zue
// forever.
var inherited = []string{
	"cleanup.policy", "retention.ms", "retention.bytes", "delete.retention.ms", "min.compaction.lag.ms",
	"message.timestamp.type", "message.timestamp.before.max.ms", "message.timestamp.after.max.ms",
}

// isTieringSetting reports whether a topic setting controls tiered storage. The importer does not keep these settings
// in sync with the source, so that the user can change them in Zue during the import.
func isTieringSetting(name string) bool {
	return strings.HasPrefix(name, "remote.") ||
		strings.HasPrefix(name, "local.retention.") ||
		name == "segment.bytes" ||
		name == "segment.ms"
}

// topicSettings divides the configs of a Kafka topic into those that Zue accepts and those that it refuses.
type topicSettings struct {
	accepted client.Settings
	refused  []string // Zue's error message for each refused setting
}

// settingsOf reads the configs of topics from the source, and returns the settings for their copies, by topic name.
func (im *Importer) settingsOf(ctx context.Context, topics []*topic) (map[string]topicSettings, error) {
	const topicsPerRequest = 500
	all := map[string]topicSettings{}
	for part := range slices.Chunk(topics, topicsPerRequest) {
		limited, cancel := context.WithTimeout(ctx, im.o.Timeout)
		described, err := kadm.NewClient(im.o.Source).DescribeTopicConfigs(limited, namesOf(part)...)
		cancel()
		if err != nil {
			return nil, fmt.Errorf("describe the settings of the source's topics: %w", err)
		}
		for _, d := range described {
			if d.Err != nil {
				return nil, fmt.Errorf("describe the settings of the source's topic %s: %w", d.Name, d.Err)
			}
			if all[d.Name], err = im.settings.check(ctx, d.Configs); err != nil {
				return nil, err
			}
		}
	}
	return all, nil
}

// settingsCheck finds out which settings Zue accepts, by asking it to validate new topics.
type settingsCheck struct {
	zue      *kgo.Client
	timeout  time.Duration
	defaults map[string]string        // nil until the first check
	known    map[string]topicSettings // cached results, keyed by the formatted settings
}

// probeTopic is the topic name in the validate-only CreateTopics requests that test which settings Zue accepts.
const probeTopic = "zue-import-probe"

// check selects the configs of a Kafka topic that should be copied, and asks Zue which of them it accepts.
func (c *settingsCheck) check(ctx context.Context, configs []kadm.Config) (topicSettings, error) {
	if err := c.learnDefaults(ctx); err != nil {
		return topicSettings{}, err
	}
	wanted := client.Settings{}
	for _, s := range configs {
		// Copy the configs that the topic sets itself. Those listed in inherited decide which records a topic keeps and
		// accepts, so copy them even if they come from the broker, unless Zue has the same default.
		own := s.Source == kmsg.ConfigSourceDynamicTopicConfig
		if s.Value != nil && (own || slices.Contains(inherited, s.Key) && *s.Value != c.defaults[s.Key]) {
			wanted[s.Key] = cmp.Or(*s.Value, " ") // an empty list; "" would mean the default
		}
	}
	key := fmt.Sprintf("%q", wanted)
	if result, found := c.known[key]; found {
		return result, nil
	}
	// Zue refuses a topic as a whole, so add the settings one at a time to learn which ones it refuses.
	result := topicSettings{accepted: client.Settings{}}
	for _, name := range slices.Sorted(maps.Keys(wanted)) {
		result.accepted[name] = wanted[name]
		_, err := c.validate(ctx, probeTopic, 1, result.accepted)
		if errors.Is(err, kerr.InvalidConfig) {
			delete(result.accepted, name)
			result.refused = append(result.refused, err.(*refusal).message)
		} else if err != nil {
			return topicSettings{}, fmt.Errorf("check settings: %w", err)
		}
	}
	c.known[key] = result
	return result, nil
}

// learnDefaults fetches Zue's default topic settings, unless they are already known. It reads them from the response
// to a validate-only CreateTopics request without any settings.
func (c *settingsCheck) learnDefaults(ctx context.Context) error {
	if c.defaults != nil {
		return nil
	}
	response, err := c.validate(ctx, probeTopic, 1, nil)
	if err != nil {
		return fmt.Errorf("ask for Zue's default settings: %w", err)
	}
	c.defaults, c.known = map[string]string{}, map[string]topicSettings{}
	for name, s := range response.Configs {
		c.defaults[name] = s.MaybeValue()
	}
	return nil
}

// refusal is an error code of Kafka's protocol with the server's message.
type refusal struct {
	code    error
	message string
}

func (r *refusal) Error() string { return r.message }
func (r *refusal) Unwrap() error { return r.code }

// validate asks whether Zue would create a topic. If not, the error is a *refusal.
func (c *settingsCheck) validate(
	ctx context.Context, name string, partitions int, settings client.Settings,
) (kadm.CreateTopicResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	configs := map[string]*string{}
	for name, value := range settings {
		configs[name] = &value
	}
	responses, err := kadm.NewClient(c.zue).ValidateCreateTopics(ctx, int32(partitions), -1, configs, name)
	response := responses[name]
	if err == nil && response.Err != nil {
		err = &refusal{response.Err, cmp.Or(response.ErrMessage, response.Err.Error())}
	}
	return response, err
}

// adjust brings Zue's topics in line with the source: it creates missing topics and partitions, and copies the settings
// of each topic that is not in im.configured yet. It moves topics that cannot be imported to s.conflicts. It returns
// true if Zue may have been modified, in which case s is out of date.
func (im *Importer) adjust(ctx context.Context, s *snapshot) (changed bool, err error) {
	stale := slices.DeleteFunc(slices.Clone(s.topics), func(t *topic) bool {
		return len(t.zue.Partitions) == len(t.partitions) && im.configured[t.zue.Partitions[0].Number]
	})
	settings, err := im.settingsOf(ctx, stale)
	if err != nil {
		return false, err
	}
	for _, t := range stale {
		for _, reason := range settings[t.name].refused {
			im.warn(fmt.Sprintf("topic %s is missing a setting of the source: %s", t.name, reason))
		}
		err := im.adjustTopic(ctx, t, settings[t.name].accepted)
		if refused, ok := errors.AsType[*wire.Error](err); ok && refused.Code == wire.CodeInvalidTopic {
			err = &conflict{t.name, "Zue refuses it: " + refused.Message}
		}
		changed = changed || err == nil
		if err := s.skipTopic(err); err != nil {
			return false, err
		}
	}
	return changed, nil
}

// adjustTopic creates Zue's copy of a topic, or updates its partition count and settings to match the source.
func (im *Importer) adjustTopic(ctx context.Context, t *topic, settings client.Settings) error {
	ctx, cancel := context.WithTimeout(ctx, im.o.Timeout)
	defer cancel()
	if !t.begun() { // the topic does not exist in Zue yet
		source := t.identity
		if im.o.Selection == (Selection{}) {
			source += allSuffix // records that the user is importing all topics
		}
		err := im.o.Zue.BeginImport(ctx, t.name, source, len(t.partitions), settings)
		if refusedWith(err, wire.CodeTopicExists) {
			return nil // the next snapshot shows whether a second importer has created it
		}
		return err
	}
	policy := cmp.Or(settings["cleanup.policy"], im.settings.defaults["cleanup.policy"])
	if t.compacted() && !strings.Contains(policy, "compact") {
		return unusableCopy(t.name, "the source no longer compacts it, "+
			"and may have records that Zue's compaction has removed")
	}
	if len(t.zue.Partitions) < len(t.partitions) {
		if err := im.o.Zue.SetPartitions(ctx, t.name, len(t.partitions)); err != nil {
			return err
		}
	}
	if changes := t.changesFor(settings); len(changes) > 0 {
		if err := im.o.Zue.AlterTopics(ctx, changes, t.name); err != nil {
			return err
		}
	}
	im.configured[t.zue.Partitions[0].Number] = true
	return nil
}

// changesFor returns the argument for AlterTopics that makes the configs of Zue's copy of the topic match the given
// settings, which come from Kafka.
func (t *topic) changesFor(settings client.Settings) client.Settings {
	changes := maps.Clone(settings)
	for _, s := range t.zue.Settings {
		switch wanted, found := settings[s.Name]; {
		case s.Overridden && !found:
			changes[s.Name] = "" // resets the setting to its default
		case s.Overridden && strings.TrimSpace(wanted) == s.Value:
			delete(changes, s.Name) // the copy already has this value
		}
	}
	// The user may configure tiered storage differently in Zue, so do not overwrite those settings.
	maps.DeleteFunc(changes, func(name, _ string) bool { return isTieringSetting(name) })
	// Zue refuses a retention.ms below local.retention.ms, and likewise for bytes. In that case, lower the local one
	// too.
	for _, s := range t.zue.Settings {
		retentionName, isLocal := strings.CutPrefix(s.Name, "local.")
		if isLocal && exceedsRetention(s.Value, changes[retentionName]) {
			changes[s.Name] = changes[retentionName]
		}
	}
	return changes
}

// exceedsRetention reports whether localLimit, the value of a setting such as local.retention.ms, is greater than
// totalLimit, the value of the matching setting such as retention.ms. -1 means no limit. If totalLimit is empty, the
// result is false.
func exceedsRetention(localLimit, totalLimit string) bool {
	limit, err := strconv.ParseInt(totalLimit, 10, 64)
	if err != nil || limit < 0 {
		return false
	}
	kept, _ := strconv.ParseInt(localLimit, 10, 64) // Zue has already validated the value
	return kept == -1 || kept > limit
}
