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
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// copiedBrokerDefaults lists the topic configs that are copied even if a Kafka topic only inherits them from its
// broker, because they decide which records it keeps and accepts. Zue's defaults may differ: Kafka keeps records for a
// week, and Zue forever.
var copiedBrokerDefaults = []string{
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
		limited, cancel := context.WithTimeout(ctx, im.opts.Timeout)
		described, err := kadm.NewClient(im.opts.Source).DescribeTopicConfigs(limited, namesOf(part)...)
		cancel()
		if err != nil {
			return nil, fmt.Errorf("describe the settings of the source's topics: %w", err)
		}
		for _, d := range described {
			if d.Err != nil {
				return nil, fmt.Errorf("describe the settings of the source's topic %s: %w", d.Name, d.Err)
			}
			configs, refused := im.withoutBrokenValidation(d.Configs)
			settings, err := im.settings.check(ctx, configs)
			if err != nil {
				return nil, err
			}
			settings.refused = append(refused, settings.refused...)
			all[d.Name] = settings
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

// configsToCopy selects the configs that a Kafka topic sets itself. It adds the broker's defaults that decide which
// records the topic keeps and accepts, such as retention.ms, unless Zue has the same default.
func configsToCopy(configs []kadm.Config, zueDefaults map[string]string) client.Settings {
	wanted := client.Settings{}
	for _, config := range configs {
		if config.Value == nil {
			continue
		}
		setOnTopic := config.Source == kmsg.ConfigSourceDynamicTopicConfig
		defaultMatters := slices.Contains(copiedBrokerDefaults, config.Key) && *config.Value != zueDefaults[config.Key]
		if setOnTopic || defaultMatters {
			const emptyList = " " // to Zue, "" would mean the default
			wanted[config.Key] = cmp.Or(*config.Value, emptyList)
		}
	}
	return wanted
}

// check selects the configs of a Kafka topic that should be copied, and asks Zue which of them it accepts.
func (c *settingsCheck) check(ctx context.Context, configs []kadm.Config) (topicSettings, error) {
	if err := c.learnDefaults(ctx); err != nil {
		return topicSettings{}, err
	}
	wanted := configsToCopy(configs, c.defaults)
	key := fmt.Sprintf("%q", wanted)
	if result, found := c.known[key]; found {
		return result, nil
	}
	// Zue refuses a topic as a whole, so add the settings one at a time to learn which ones it refuses.
	result := topicSettings{accepted: client.Settings{}}
	for _, name := range slices.Sorted(maps.Keys(wanted)) {
		if name == api.ScheduleSetting { // the probe's name is not that of a schedule topic
			continue
		}
		result.accepted[name] = wanted[name]
		_, err := c.validate(ctx, probeTopic, 1, result.accepted)
		if errors.Is(err, kerr.InvalidConfig) {
			delete(result.accepted, name)
			result.refused = append(result.refused, err.(*refusal).message)
		} else if err != nil {
			return topicSettings{}, fmt.Errorf("check settings: %w", err)
		}
	}
	if value, found := wanted[api.ScheduleSetting]; found {
		result.accepted[api.ScheduleSetting] = value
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
	const defaultReplicas = -1
	responses, err := kadm.NewClient(c.zue).ValidateCreateTopics(ctx, int32(partitions), defaultReplicas, configs, name)
	response := responses[name]
	if err == nil && response.Err != nil {
		err = &refusal{response.Err, cmp.Or(response.ErrMessage, response.Err.Error())}
	}
	return response, err
}

// syncTopics brings Zue's topics in line with the source: it creates missing topics and partitions, and copies the
// settings that have not been copied yet. It moves topics that cannot be imported to s.conflicts. It returns true if
// Zue may have been modified, in which case s is out of date.
func (im *Importer) syncTopics(ctx context.Context, s *snapshot) (changed bool, err error) {
	upToDate := func(t *topic) bool {
		return len(t.zue.Partitions) == len(t.partitions) && im.settingsCopied[t.zueID()]
	}
	stale := slices.DeleteFunc(slices.Clone(s.topics), upToDate)
	settings, err := im.settingsOf(ctx, stale)
	if err != nil {
		return false, err
	}
	for _, t := range stale {
		for _, reason := range settings[t.name].refused {
			im.warn(fmt.Sprintf("topic %s is missing a setting of the source: %s", t.name, reason))
		}
		err := im.syncTopic(ctx, t, settings[t.name].accepted)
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

// syncTopic creates Zue's copy of a topic, or updates its partition count and settings to match the source.
func (im *Importer) syncTopic(ctx context.Context, t *topic, settings client.Settings) error {
	ctx, cancel := context.WithTimeout(ctx, im.opts.Timeout)
	defer cancel()
	if !t.existsInZue() {
		source := t.identity
		if im.opts.Selection == (Selection{}) {
			source += allSuffix // records that the user is importing all topics
		}
		err := im.opts.Zue.BeginImport(ctx, t.name, source, len(t.partitions), settings)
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
		if err := im.opts.Zue.SetPartitions(ctx, t.name, len(t.partitions)); err != nil {
			return err
		}
	}
	if changes := t.changesFor(settings); len(changes) > 0 {
		if err := im.opts.Zue.AlterTopics(ctx, changes, t.name); err != nil {
			return err
		}
	}
	im.settingsCopied[t.zueID()] = true
	return nil
}

// zueID identifies Zue's copy of the topic by the cluster-wide number of its first partition, which is never reused.
func (t *topic) zueID() uint32 { return t.zue.Partitions[0].Number }

// changesFor returns the argument for AlterTopics that makes the configs of Zue's copy of the topic match the given
// settings, which come from Kafka.
func (t *topic) changesFor(settings client.Settings) client.Settings {
	changes := maps.Clone(settings)
	for _, s := range t.zue.Settings {
		switch wanted, found := settings[s.Name]; {
		case s.Overridden && !found:
			changes[s.Name] = "" // resets the setting to its default
		case s.Name == api.ScheduleSetting: // setting it again ends the pause with which an imported schedule topic begins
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
