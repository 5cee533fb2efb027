package main

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/inspect"
)

// explanation tells the operator what a problem in a log's files means, and what to do about it.
type explanation struct {
	meaning string
	advice  string
}

// printFlaws prints the invalid fields of a damaged part of a file, preceded by the position of the first wrong byte.
func (d *dumper) printFlaws(flaws []inspect.Flaw) {
	// A wrong checksum does not tell which byte has changed, so prefer the position of any other field. -1 means none.
	first, checksumAt := int64(-1), int64(-1)
	for _, f := range flaws {
		switch {
		case strings.HasSuffix(f.Field, " checksum"):
			checksumAt = f.Position
		case first < 0 || f.Position < first:
			first = f.Position
		}
	}
	switch {
	case first >= 0:
		d.printf("  first wrong byte: position %d\n", first)
	case checksumAt >= 0:
		d.printf("  first wrong byte: at or after position %d; the checksum does not tell where\n", checksumAt)
	}
	for _, f := range flaws {
		d.printf("  what:  %s\n", f)
	}
}

// damage prints a damaged byte range, with a detailed explanation if it is the first problem found.
func (d *dumper) damage(x *inspect.DamageItem) {
	where := fmt.Sprintf("position %d to %d of %s", x.From, x.To-1, x.Path)
	if x.To <= x.From {
		where = fmt.Sprintf("position %d of %s", x.From, x.Path)
	}
	d.printf("DAMAGE: %s%s: %v\n", where, expected(x.Index, x.Offset), x.Err)
	d.explainFirst(x.Flaws, d.explainDamage(x))
}

// expected returns a phrase that names the entry that belongs at a damaged location, or "" if index is 0 (unknown).
func expected(index, offset uint64) string {
	if index == 0 {
		return ""
	}
	return fmt.Sprintf(" (where entry %d, offset %d, should be)", index, offset)
}

// explainFirst prints the wrong fields and the explanation e, but only for the first problem found in the log.
// Later problems get only their one-line summary.
func (d *dumper) explainFirst(flaws func() []inspect.Flaw, e explanation) {
	if d.explained {
		return
	}
	d.explained = true
	d.printFlaws(flaws())
	d.printf("  means: %s\n  do:    %s\n", e.meaning, e.advice)
}

// Sentences of advice that several explanations of damage share.
const (
	copyFirst = "First copy the whole directory."
	replace   = "Restore the file from a backup, unless the log belongs to a cluster: " +
		"a node repairs damaged entries itself, " +
		"and gets the whole log from the other nodes if you start it with an empty directory."
	disk = "Look for disk errors in the kernel log."
)

// explainDamage returns what a damaged range means and what the operator should do, depending on where it is.
func (d *dumper) explainDamage(x *inspect.DamageItem) explanation {
	var unreadable *fs.PathError
	switch {
	case errors.Is(x.Err, storage.ErrVersion):
		return explanation{"The file has a format version that this zuedump does not support.",
			"Use a newer zuedump."}
	case strings.HasSuffix(x.Path, ".index"):
		return explanation{"Damaged: the index was durable when its segment was sealed. " +
			"No record is lost, because an index only makes reads faster.",
			"Delete the file. The log will write it again when it is opened next. " + disk}
	case errors.Is(x.Err, inspect.ErrMixed):
		return explanation{
			meaning: "The state file does not match the segments. They may have been copied from a running server.",
			advice:  "Copy the directory again while its server is stopped, or restore a backup.",
		}
	case x.Path != d.path: // the state file
		return explanation{
			meaning: "Damaged: each copy is durable before the other is written, so no crash damages both. " +
				"The user data in the file is lost, which is the term and vote of a node.",
			advice: copyFirst + " Restore the state file from a backup, " +
				"but start a node of a cluster with an empty directory instead. " + disk,
		}
	case errors.As(x.Err, &unreadable):
		return explanation{"The operating system cannot read these bytes. The disk or the file system is failing.",
			copyFirst + " " + disk + " " + replace}
	case storage.IsCutFile(filepath.Base(x.Path)):
		return explanation{
			meaning: "These bytes were cut from the end of the log. Either a crash interrupted their write, " +
				"or the disk damaged them afterwards, so their records may have been acknowledged.",
			advice: "If a single byte is wrong, correct it in a copy of this file, " +
				"and run zuedump --records on the copy. See docs/guides/cut-log.md.",
		}
	}
	// The damage is in a segment. Say how we know that the bytes had been synced, which rules out a torn write.
	meaning := "Damaged: "
	switch {
	case x.DurableIndex.Source != inspect.SourceNone:
		meaning += x.DurableIndex.String() + ", so these bytes were on disk and have changed since."
	case d.sealed:
		meaning += "everything in a sealed segment was durable before its footer was written, " +
			"so these bytes have changed since."
	case x.From == 0:
		meaning += "a segment's header is durable before the file gets its name, so these bytes have changed since."
	default:
		meaning += "these bytes were durable before the bytes after them were written, and have changed since."
	}
	switch {
	case x.Index == 0 && x.From > 0: // neither an entry nor the header, so the footer
		return explanation{meaning, "Nothing, if there is no other damage. No record is lost, " +
			"and the log will check the segment and write its footer again when it is opened next. " + disk}
	case d.sealed && x.From > 0:
		const effect = " The log can still be opened, and all other entries can be read. "
		return explanation{meaning, copyFirst + effect + replace + " " + disk}
	}
	const effect = " Opening the log may fail, because it would cut off entries that can still be saved. "
	return explanation{meaning, copyFirst + effect + replace + " " + disk}
}

// gap reports that entries are missing from the log.
func (d *dumper) gap(g *inspect.GapItem) {
	d.printf("DAMAGE: %s%s: %s\n", g.Path, expected(g.Want.Index+1, g.Want.Offset), g.Corruption().Reason)
	d.explainFirst(func() []inspect.Flaw { return nil }, explainGap(g))
}

// explainGap returns the likely reason for missing entries, and what the operator should do.
func explainGap(g *inspect.GapItem) explanation {
	// A segment file is named after the index of its first entry. g.Want is the last entry before the gap.
	missing := fmt.Sprintf("%020d.log", g.Want.Index+1)
	switch {
	case g.AtEnd:
		return explanation{
			"Missing: " + g.DurableIndex.String() + ". One or more segments at the end of the log are missing.",
			copyFirst + " Look for " + missing + " and later .log files, and put them back. " + replace}
	case g.Found.Index > g.Want.Index:
		const format = "Missing: the .log files with entries %d to %d (offsets %d to %d) are not in the directory. " +
			"Zue removes segments only from the start of the log, and updates the state file first."
		return explanation{fmt.Sprintf(format, g.Want.Index+1, g.Found.Index, g.Want.Offset, g.Found.Offset-1),
			copyFirst + " Look for " + missing + ", and put it back. " + replace}
	default:
		return explanation{
			"The segment belongs to another log, or to an older version of this log whose end was replaced.",
			copyFirst + " Find out how the file got here. " + replace}
	}
}

// space prints what follows the last entry of an unfinished segment: free space or a torn write.
func (d *dumper) space(s *inspect.SpaceItem) {
	if s.TornBytes == 0 {
		d.printf("%12d  free space: %d bytes; the next entry will be %d, offset %d\n",
			s.From, s.To-s.From, s.Next.Index+1, s.Next.Offset)
		return
	}
	reason := "zeros, followed by other bytes"
	if s.Err != nil {
		reason = s.Err.Error()
	}
	d.printf("torn write: position %d to %d of %s (where entry %d, offset %d, will be): %s\n",
		s.From, s.From+s.TornBytes-1, s.Path, s.Next.Index+1, s.Next.Offset, reason)
	d.explainFirst(s.Flaws, d.explainSpace(s))
}

// explainSpace returns the explanation of a torn write at the end of the log.
// The "cut file" in the advice is where crash recovery saves the bytes that it truncates.
func (d *dumper) explainSpace(s *inspect.SpaceItem) explanation {
	e := explanation{
		fmt.Sprintf("Probably no damage: nothing proves that entry %d was ever durable (%s). "+
			"Most likely it was being written when the process or the machine stopped, or it is being written now.",
			s.Next.Index+1, s.DurableIndex),
		"Nothing: the log will move these bytes to a cut file when it is opened next. " +
			"With sync \"always\", they contain no acknowledged append, unless the process was killed " +
			"less than a second after the acknowledgement and the disk damaged the entry later.",
	}
	if d.singleFile {
		e.advice += " Run zuedump on the whole directory to be sure, " +
			"because the state file or another segment may prove that the entry was durable."
	}
	return e
}
