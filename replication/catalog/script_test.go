package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/internal/script"
	"github.com/zue-log/zue/replication/watermark"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/repository"
)

func TestScripts(t *testing.T) {
	script.Run(t, func(t *testing.T) script.Commands {
		s := &scripted{t: t, c: New(20, DefaultPolicy)}
		s.c.SetReservedTopics([]string{"__reserved"})
		return s.commands()
	})
}

// scripted is the catalog of a script. It commits each entry at once, except between the commands "hold" and "commit".
type scripted struct {
	t       *testing.T
	c       *Catalog
	holding bool
	objects []repository.TieredID // all that were proposed
}

func (s *scripted) commands() script.Commands {
	type args = script.Args
	partition := func(a args) uint32 { return uint32(a.Number(0)) }
	return script.Commands{
		// These commands append entries.
		"create": func(a args) any {
			return s.change(Change{Op: Create, Partitions: uint32(a.Number(1))}, a.Word(0), a.Words[2:])
		},
		"alter":   func(a args) any { return s.change(Change{Op: Alter}, a.Word(0), a.Words[1:]) },
		"replace": func(a args) any { return s.change(Change{Op: Replace}, a.Word(0), a.Words[1:]) },
		"delete":  func(a args) any { return s.change(Change{Op: Delete}, a.Word(0), a.Words[1:]) },
		"append":  func(a args) any { appendTo(s.t, s.c, partition(a)); return s.commit() },
		"gap":     func(a args) any { return describe(nil, addAt(s.c, a.Number(0))) }, // appends to partition 1 at an offset
		"trim": func(a args) any {
			return s.propose(AdvanceLogStarts(0, Start{Partition: partition(a), Offset: a.Number(1)}))
		},
		"gc": func(a args) any { return s.propose(CollectGarbage(a.Number(0))) },
		"object": func(a args) any { // partition, first offset, end
			o := objectOf(partition(a), a.Number(1), a.Number(2))
			s.objects = append(s.objects, o.TieredID)
			return s.propose(RecordObject(*o))
		},
		"part": func(a args) any { // "first" or "next"
			body, _ := s.c.CheckpointPart(a.Word(0) == "first", 1000)
			return s.add(body, nil)
		},

		// These are the other things that a node does.
		"hold":     func(args) any { s.holding = true; return nil },
		"commit":   func(args) any { s.holding = false; return s.commit() },
		"truncate": func(args) any { s.c.Truncate(s.c.NextIndex() - 1); return nil },
		"reload":   func(args) any { s.c = (&producerLog{s.t, s.c}).reloaded().Catalog; return nil }, // from a new checkpoint
		"reset":    func(a args) any { s.c.Reset(storage.Position{Index: a.Number(0), Offset: 1}); return nil },
		"save-tiered": func(a args) any {
			s.c.SetSavedCleaningState(watermark.State{TieredUpTo: a.Number(0)})
			return nil
		},
		"unrecord": func(a args) any { s.c.ForgetObjectsAfter(a.Number(0)); return nil },

		// These only ask.
		"last-index": func(args) any { return s.c.NextIndex() - 1 },
		"settings":   func(a args) any { return s.settings(a.Word(0)) },
		"collision":  func(a args) any { return cmp.Or(s.c.Reader().CollidingTopic(a.Word(0)), "none") },
		"imports":    func(args) any { return s.imports() },
		"may-import": func(a args) any { return describe("yes", s.c.CheckImported(partition(a))) },
		"objects":    func(args) any { return s.describeObjects() },
		"live": func(a args) any {
			live, err := s.c.Reader().Objects().Live(partition(a))
			return describe(len(live), err)
		},
		"unknown":     func(a args) any { return describe(s.c.Reader().Objects().Unknown(s.objects, a.Number(0))) },
		"needs-gc":    func(a args) any { return s.c.Reader().Objects().NeedsGarbageCollection(a.Number(0)) },
		"stored-from": func(a args) any { _, first, _ := s.c.Reader().PolicyAndLocalStart(partition(a)); return first },
		"covers-log":  func(args) any { return s.c.Reader().CoversLog() },
	}
}

// describe returns a result, or the name of the sentinel that its error wraps.
func describe(result any, err error) any {
	if err == nil {
		return result
	}
	for name, sentinel := range map[string]error{
		"ErrOrphan": ErrOrphan, "ErrIncomplete": ErrStillLoading, "ErrMalformed": ErrMalformed, "ErrUnknown": ErrUnknown,
		"ErrChanging": ErrChanging, "ErrNotImporting": ErrNotImporting,
	} {
		if errors.Is(err, sentinel) {
			return name
		}
	}
	return err
}

// change changes a topic. A word is "import", or changes a setting: name=value, name+=value, name-=value, or name! to
// remove it.
func (s *scripted) change(ch Change, topic string, words []string) any {
	ch.Name = topic
	for _, word := range words {
		if word == "import" {
			ch.Import, ch.Source, ch.LogEnd = true, "kafka/1", 10*s.c.NextIndex()
			continue
		}
		left, value, _ := strings.Cut(word, "=")
		name := strings.TrimRight(left, "+-!")
		setting, err := FindSetting(name)
		require.NoError(s.t, err)
		op := map[string]SettingOp{"": Set, "+": Append, "-": Subtract, "!": Unset}[left[len(name):]]
		ch.Settings = append(ch.Settings, SettingValue{setting, value, op})
	}
	body, errs := s.c.Change([]Change{ch})
	return s.add(body, errs[0])
}

func (s *scripted) propose(p *Proposal) any { return s.add(s.c.Encode(p, Leader{Term: 1})) }

func (s *scripted) add(body []byte, err error) any {
	if body == nil {
		return describe("no entry", err)
	}
	propose(s.t, s.c, body)
	return s.commit()
}

func (s *scripted) commit() any {
	if !s.holding {
		s.c.Commit(s.c.NextIndex() - 1)
	}
	return nil
}

func (s *scripted) settings(topic string) (list []string) {
	values, _ := s.c.Reader().Settings(topic)
	for _, v := range values {
		list = append(list, fmt.Sprintf("%s=%s", v.Setting, v.Value))
	}
	return list
}

func (s *scripted) imports() (list []string) {
	r := s.c.Reader()
	for _, n := range r.Imported() {
		topic, _ := r.TopicOf(n)
		source, importing := r.ImportSource(topic.Name)
		p, _, _ := r.Policy(n)
		require.Equal(s.t, p.Importing, importing)
		list = append(list, fmt.Sprintf("%s from %s, importing %t, end %d", topic.Name, source, importing, p.ImportEnd))
	}
	return list
}

func (s *scripted) describeObjects() any {
	objects := s.c.Reader().Objects()
	all, err := objects.AllLive()
	var live []string
	for _, o := range slices.Concat(all...) {
		live = append(live, objects.Describe(&o))
	}
	return describe(fmt.Sprintf("%d known, live %q", objects.Count(), live), err)
}
