package topics

import (
	"context"
	"fmt"
	"maps"
	"strconv"
	"strings"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// confirmLossOfTiered asks for confirmation if new settings could delete records from a topic's tiered storage. It
// guards against mistakes such as setting retention.ms instead of local.retention.ms.
func (a *app) confirmLossOfTiered(ctx context.Context, s cli.Server, name string, settings client.Settings) error {
	// Without asking the server, rule out the changes that would be harmless even for a topic with unlimited retention.
	risky := maps.Clone(settings)
	maps.DeleteFunc(risky, func(name, value string) bool {
		unlimited := api.Setting{Name: name, Value: "-1", Overridden: true}
		return !keepsLess(unlimited, value)
	})
	if len(risky) == 0 {
		return nil
	}
	var tiered uint64
	err := a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
		topic, err := c.Topic(ctx, name)
		if err != nil {
			return err
		}
		usage, err := topic.Usage(ctx)
		for _, u := range usage {
			tiered += u.TieredBytes
		}
		if err != nil || tiered == 0 {
			return err
		}
		// Also rule out the changes that keep at least as much as the topic's current settings.
		current, err := topic.Settings(ctx)
		for _, old := range current {
			if !keepsLess(old, risky[old.Name]) {
				delete(risky, old.Name)
			}
		}
		return err
	})
	if err != nil || tiered == 0 || len(risky) == 0 {
		return err
	}
	effect := fmt.Sprintf("can delete up to %s of tiered records of topic %s", units.Size(int64(tiered)), name)
	if !progress.IsTerminal(a.Stdin) {
		return program.Usagef("missing: --yes, because %s %s", cli.FormatSettings(risky), effect)
	}
	const skipPrompt = false
	return a.Confirm(ctx, s, skipPrompt, fmt.Sprintf("set %s, which %s", cli.FormatSettings(risky), effect))
}

// keepsLess reports whether changing a setting to newValue could make a topic in tiered storage keep fewer records.
// A negative retention means no limit.
func keepsLess(old api.Setting, newValue string) bool {
	switch old.Name {
	case "remote.storage.enable":
		return !strings.EqualFold(newValue, "true")
	case "retention.ms", "retention.bytes":
		if newValue == "" { // a reset to the server's default, which is unknown here and may be lower than an override
			return old.Overridden
		}
		before, _ := strconv.ParseInt(old.Value, 10, 64)
		after, _ := strconv.ParseInt(newValue, 10, 64) // SplitSettings has checked it
		return after >= 0 && (before < 0 || after < before)
	}
	return false
}

// dropTieringWithoutBucket removes remote.storage.enable and storage from settings, with a warning, if the target
// cluster has no bucket and would therefore refuse the topic.
func (a *app) dropTieringWithoutBucket(ctx context.Context, target *client.Client, settings client.Settings) error {
	kind := "tiered"
	if settings["storage"] == "direct" {
		kind = "direct"
	} else if settings["remote.storage.enable"] != "true" {
		return nil
	}
	st, err := target.Status(ctx)
	if err != nil {
		return err
	}
	if st.Bucket == nil && !st.Restricted { // a restricted status does not say whether there is a bucket
		delete(settings, "remote.storage.enable")
		delete(settings, "storage")
		a.Warn("the copy is not %s, because its server has no bucket: all its records stay on the disks", kind)
	} else if kind == "direct" {
		a.Warn("the copied records go to the disks, not to the bucket: only Kafka's producers write there")
	}
	return nil
}
