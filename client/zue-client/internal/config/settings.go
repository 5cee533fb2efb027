package config

import (
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// settingChanges maps the name of each setting that changes to its new value, or to nil for the default.
type settingChanges map[string]*string

// diffSettings compares the settings in a file with the overrides that a topic or a group has. prunes reports whether
// to reset an override that the file omits.
func (p *plan) diffSettings(want settings, have map[string]string, prunes func(name string) bool) settingChanges {
	changes := settingChanges{}
	for _, name := range slices.Sorted(maps.Keys(want)) {
		v := want[name]
		old, overridden := have[name]
		if v.isNull {
			if overridden {
				changes[name] = nil
			}
			continue
		}
		if overridden && v.text == units.Setting(name, old) { // as exported, even if only Kafka's tools can set it
			continue
		}
		parsed, err := units.ParseSetting(name, v.text)
		switch {
		case strings.TrimSpace(v.text) == "":
			p.problems.add(v.errorf("%s is empty: write a value, or null for the default", name))
		case err != nil:
			p.problems.add(v.errorf("%s %q: %w", name, v.text, err))
		case !overridden || normalForm(name, parsed) != normalForm(name, old):
			changes[name] = &parsed
		}
	}
	for name := range have {
		if _, listed := want[name]; !listed && prunes(name) {
			changes[name] = nil
		}
	}
	return changes
}

// normalForm removes the differences that the server does not store, as between "delete, compact" and "compact,delete"
// or between 0.50 and 0.5.
func normalForm(name, text string) string {
	if lower := strings.ToLower(text); lower == "true" || lower == "false" {
		return lower
	}
	if ratio, err := strconv.ParseFloat(text, 64); err == nil && strings.HasSuffix(name, ".ratio") {
		return strconv.FormatFloat(ratio, 'g', -1, 64)
	}
	elements := strings.Split(strings.ReplaceAll(text, " ", ""), ",")
	slices.Sort(elements)
	return strings.Join(slices.Compact(elements), ",")
}

// describe returns text such as "retention.ms=1d (was 7d), reset segment.ms (was 1h)".
func (c settingChanges) describe(have map[string]string) string {
	var all []string
	for _, name := range slices.Sorted(maps.Keys(c)) {
		text := "reset " + name
		if c[name] != nil {
			text = name + "=" + units.Setting(name, *c[name])
		}
		if old, overridden := have[name]; overridden {
			text += " (was " + units.Setting(name, old) + ")"
		}
		all = append(all, text)
	}
	return strings.Join(all, ", ")
}

// exportSettings returns overrides as a user would write them.
func exportSettings(own map[string]string) (s settings) {
	for name, text := range own {
		if s == nil {
			s = settings{}
		}
		s[name] = value{text: units.Setting(name, text)}
	}
	return s
}

func planGroups(p *plan) error {
	groups := slices.Clone(p.want.Groups)
	configured, err := p.cluster.configuredGroups()
	if err != nil {
		return err
	}
	for _, name := range configured {
		if _, listed := p.want.declared["group "+name]; !listed && p.prunes(groupsSection, name, "the settings of group "+name) {
			groups = append(groups, group{Name: name})
		}
	}
	for _, g := range groups {
		have, err := p.cluster.groupSettings(g.Name)
		if err != nil {
			return g.errorf("%w", err)
		}
		changes := p.diffSettings(g.Settings, have, func(setting string) bool {
			return p.prunes(groupsSection, g.Name, setting+" of group "+g.Name)
		})
		if len(changes) == 0 {
			continue
		}
		alter := func(dryRun bool) error {
			_, err := call(p.cluster, api.AlterGroup, api.GroupChange{Group: g.Name, Settings: changes, DryRun: dryRun})
			return err
		}
		s := step{
			Change: "change group " + g.Name + ": " + changes.describe(have),
			phase:  changeGroups, at: g.place, settings: g.Settings, run: func() error { return alter(false) },
		}
		if err := p.check(&s, alter(true)); err != nil {
			return err
		}
		p.add(s)
	}
	return nil
}

// planSettings plans the change of the cluster's settings. The server parses their values, and says what they delete.
func planSettings(p *plan) error {
	list, err := call(p.cluster, api.ListConfig, api.None{})
	if err != nil {
		return err
	}
	changes := settingChanges{}
	for name, v := range p.want.Settings {
		changes[name] = &v.text
		if v.isNull {
			changes[name] = nil
		}
	}
	for _, s := range list.Settings {
		v, listed := p.want.Settings[s.Name]
		stored := s.Source == api.FromStore && s.Suspended == "" // an export omits a suspended value
		switch {
		case listed && stored && !v.isNull && v.text == s.Value, listed && v.isNull && !stored && s.Suspended == "":
			delete(changes, s.Name) // so that a user who may not change settings can check for drift
		case !listed && stored && p.prunes(settingsSection, wholeCluster, "the setting "+s.Name):
			changes[s.Name] = nil
		}
	}
	if len(changes) == 0 {
		return nil
	}
	s := step{Change: "change the cluster's settings", phase: changeSettings, settings: p.want.Settings}
	trial := api.ConfigChange{Settings: changes, DryRun: true, AllowDeletion: true}
	result, err := call(p.cluster, api.ChangeConfig, trial)
	if err != nil || len(result.Changes) == 0 {
		return p.check(&s, err)
	}
	described, deletes := describeConfigChanges(changes, result)
	s.Change += ": " + strings.Join(described, ", ")
	s.Deletes = deletes
	s.run = func() error {
		_, err := call(p.cluster, api.ChangeConfig, api.ConfigChange{Settings: changes, AllowDeletion: p.allowDeletion})
		return err
	}
	p.add(s)
	for _, changed := range result.Changes {
		p.changesDefaults = p.changesDefaults || strings.Contains(changed.Name, "retention") || changed.Deletes != ""
	}
	return nil
}

// describeConfigChanges returns a text for each setting that a request changes, and what all of them delete.
func describeConfigChanges(request settingChanges, result api.ConfigChanged) (changes []string, deletes string) {
	var losses []string
	for _, c := range result.Changes {
		text := c.Name + "=" + c.To
		if request[c.Name] == nil {
			text = "reset " + c.Name + " to " + c.To
		}
		changes = append(changes, text+" (was "+c.From+")")
		if c.Deletes != "" {
			losses = append(losses, c.Deletes)
		}
	}
	return changes, strings.Join(losses, "; ")
}
