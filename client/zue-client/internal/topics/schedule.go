package topics

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// schedulesOf returns the schedules whose target or schedule topic has one of the names. The result only adds a remark to
// a command, which must also work without a leader, so it is empty if the leader does not respond soon.
func schedulesOf(ctx context.Context, c *client.Client, names ...string) []api.Schedule {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	if len(names) == 1 { // any node can tell that a topic has no schedule, which is the usual case
		if _, err := c.Topic(ctx, strings.TrimSuffix(names[0], api.ScheduleSuffix)+api.ScheduleSuffix); err != nil {
			return nil
		}
	}
	all, _ := client.Call(ctx, c, api.ListSchedules, api.None{})
	return slices.DeleteFunc(all.Schedules, func(s api.Schedule) bool {
		return !slices.Contains(names, s.Name) && !slices.Contains(names, s.Target)
	})
}

// warnOfPending says what the deletion of topics means for scheduled records.
func warnOfPending(ctx context.Context, a *cli.App, c *client.Client, names ...string) {
	for _, s := range schedulesOf(ctx, c, names...) {
		switch pending := units.Count(s.Pending, "scheduled record"); {
		case s.Pending == 0:
		case slices.Contains(names, s.Name):
			a.Warn("deleting %s discards %s", s.Name, pending)
		default:
			a.Warn("%s has %s, which will stay pending without it, and become overdue: also delete the topic %s",
				s.Target, pending, s.Name)
		}
	}
}

// adaptScheduleSetting changes the settings for the copy of a schedule topic, so that only a copy with the original's name
// appends its records to a target. It returns a remark for the user, or "" if the original is an ordinary topic.
func adaptScheduleSetting(settings client.Settings, original, copied string) string {
	if settings[api.ScheduleSetting] != "true" {
		return ""
	}
	if copied != original {
		settings[api.ScheduleSetting] = "false"
		return copied + " is an ordinary topic, whose records never fall due, because its name is not " + original
	}
	return "the copy's records wait, because the original may append them too: when it no longer does, " +
		`run "zue-client topic alter ` + copied + " " + api.ScheduleSetting + `=true"`
}
