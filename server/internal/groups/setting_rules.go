package groups

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/share"
)

// The types of the values of settings.
const (
	Number  = "number"
	Boolean = "boolean"
	Text    = "text"
)

// settingRule defines a group setting (a group config in Kafka): its name, default, documentation and valid values.
type settingRule struct {
	name, defaultValue, doc string
	kind                    string // Number, Boolean or Text
	// parse returns a value in canonical form, and whether it is valid. want describes the valid values to users.
	parse func(string) (string, bool)
	want  string
}

// The group settings. Names and defaults are Kafka's, except for the default isolation level, and for the retry backoff
// and the order by key, which Kafka does not have.
var (
	heartbeatInterval = millisRule("consumer.heartbeat.interval.ms", 5*time.Second, minHeartbeat, maxSession,
		"The time between two heartbeats of a member with the consumer protocol.")
	sessionTimeout = millisRule("consumer.session.timeout.ms", 45*time.Second, minSession, maxSession,
		"A member with the consumer protocol is removed after this time without a heartbeat.")
	deadLetterCopy = booleanRule("errors.deadletterqueue.copy.record.enable", false,
		"Whether a dead letter has the key, the value and the headers of its record.")
	deadLetterTopic = &settingRule{
		name: "errors.deadletterqueue.topic.name",
		doc: "The topic to which a share group writes a dead letter when a record is rejected " +
			"or reaches the delivery limit.",
		kind:  Text,
		parse: parseDeadLetterTopic,
		want:  "empty, or the name of a topic that does not begin with __, and is not a schedule topic",
	}
	shareReset = &settingRule{
		name:         "share.auto.offset.reset",
		defaultValue: "latest",
		doc: "Where a share group begins in a partition: latest, earliest, or by_duration:PnDTnHnMn.nS. " +
			"Unless the group sets it, zue-client work and HTTP workers begin at the earliest record.",
		kind:  Text,
		parse: func(s string) (string, bool) { _, ok := parseReset(s); return s, ok },
		want:  "latest, earliest, or like by_duration:PT1H",
	}
	deliveryLimit = numberRule("share.delivery.count.limit", 5, 1, 1000, "",
		"The maximum number of times that a share group delivers a record. Unless the group sets it or has a "+
			"dead-letter topic, zue-client work and HTTP workers have no limit.")
	shareHeartbeat = millisRule("share.heartbeat.interval.ms", 5*time.Second, minHeartbeat, maxSession,
		"The time between two heartbeats of a member of a share group.")
	shareIsolation = &settingRule{
		name:         "share.isolation.level",
		defaultValue: "read_committed",
		doc:          "With read_committed, a share group gets no records of open or aborted transactions.",
		kind:         Text,
		parse:        func(s string) (string, bool) { return s, s == "read_committed" || s == "read_uncommitted" },
		want:         "read_committed or read_uncommitted",
	}
	orderByKey = booleanRule("share.order.by.key", false,
		"Whether a share group delivers the next record with a key only when the previous one in its partition is finished.")
	orderOnFailure = &settingRule{
		name:         "share.order.on.failure",
		defaultValue: "block",
		doc: "What a failed job does to its key, with share.order.by.key. block: the key's later jobs wait until the job " +
			"is redriven or forgotten. continue: they run.",
		kind:  Text,
		parse: func(s string) (string, bool) { s = strings.ToLower(s); return s, s == "block" || s == "continue" },
		want:  "block or continue",
	}
	maxLocks = numberRule("share.partition.max.record.locks", 2000, 1, share.MaxLocks, "",
		"A share group delivers no new records from a partition while this many of its records are in flight.")
	lockDuration = millisRule("share.record.lock.duration.ms", 30*time.Second, minSession, 12*time.Hour,
		"A share group delivers a record again if its consumer has not acknowledged it after this time.")
	shareRenew = booleanRule("share.renew.acknowledge.enable", true,
		"Whether the consumers of a share group can renew their locks.")
	maxRetryBackoff = millisRule("share.retry.backoff.max.ms", 5*time.Minute, 0, share.MaxDelay,
		"The delay between two deliveries of a record stops growing at this value.")
	retryBackoff = millisRule("share.retry.backoff.ms", time.Second, 0, share.MaxDelay,
		"The delay after a record's first failed delivery. It doubles with each failure. "+
			"It applies to Kafka's clients only if the group sets it, or has share.order.by.key.")
	shareSession = millisRule("share.session.timeout.ms", 45*time.Second, minSession, maxSession,
		"A member of a share group is removed after this time without a heartbeat.")

	settingRules = []*settingRule{ // sorted by name
		heartbeatInterval, sessionTimeout, deadLetterCopy, deadLetterTopic, shareReset, deliveryLimit, shareHeartbeat,
		shareIsolation, orderByKey, orderOnFailure, maxLocks, lockDuration, shareRenew, maxRetryBackoff, retryBackoff,
		shareSession,
	}
)

// minHeartbeat is the shortest heartbeat interval that a group can configure.
const minHeartbeat = 10 * time.Millisecond

// numberRule defines an integer group setting with an inclusive range of valid values. unit is a suffix for error
// messages, as in "from 1 to 10 milliseconds".
func numberRule(name string, defaultValue, least, most int64, unit, doc string) *settingRule {
	parse := func(s string) (string, bool) {
		n, err := strconv.ParseInt(s, 10, 32)
		return strconv.FormatInt(n, 10), err == nil && n >= least && n <= most
	}
	want := fmt.Sprintf("from %d to %d%s", least, most, unit)
	return &settingRule{name, strconv.FormatInt(defaultValue, 10), doc, Number, parse, want}
}

// millisRule defines a group setting whose value is a number of milliseconds within an inclusive range.
func millisRule(name string, defaultValue, least, most time.Duration, doc string) *settingRule {
	return numberRule(name, defaultValue.Milliseconds(), least.Milliseconds(), most.Milliseconds(),
		" milliseconds", doc)
}

// booleanRule defines a group setting whose value is true or false, in any letter case.
func booleanRule(name string, defaultValue bool, doc string) *settingRule {
	parse := func(s string) (string, bool) {
		s = strings.ToLower(s)
		return s, s == "true" || s == "false"
	}
	return &settingRule{name, strconv.FormatBool(defaultValue), doc, Boolean, parse, "true or false"}
}

var (
	topicName = regexp.MustCompile(`^[a-zA-Z0-9._-]{0,249}$`)
	// byDuration matches what Java's Duration.parse accepts, without signs.
	byDuration = regexp.MustCompile(
		`^by_duration:(?i:P(?:(\d{1,4})D)?(?:T(?:(\d{1,5})H)?(?:(\d{1,7})M)?(?:(\d{1,9}(?:\.\d{0,9})?)S)?)?)$`)
)

// parseDeadLetterTopic returns s unchanged, and reports whether it is empty or a valid name of a non-internal topic.
func parseDeadLetterTopic(s string) (string, bool) {
	return s, topicName.MatchString(s) && !strings.HasPrefix(s, "__") && !strings.HasSuffix(s, catalog.ScheduleSuffix)
}

// parseReset parses a value of share.auto.offset.reset: "latest", "earliest", or for example "by_duration:PT1H".
func parseReset(s string) (r share.Reset, valid bool) {
	if s == "latest" || s == "earliest" {
		return share.Reset{Earliest: s == "earliest"}, true
	}
	parts := byDuration.FindStringSubmatch(s)
	if parts == nil || strings.ContainsAny(s[len(s)-1:], "PTpt") { // a number must follow these letters
		return r, false
	}
	r.Age = new(time.Duration)
	for i, unit := range []time.Duration{24 * time.Hour, time.Hour, time.Minute, time.Second} {
		n, _ := strconv.ParseFloat(parts[1+i], 64) // it is 0 for a missing part
		*r.Age += time.Duration(n * float64(unit))
	}
	return r, true
}

// IsSetting reports whether groups can have a setting with this name.
func IsSetting(name string) bool {
	return slices.ContainsFunc(settingRules, func(r *settingRule) bool { return r.name == name })
}
