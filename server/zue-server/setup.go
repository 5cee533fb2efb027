package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/replication/conf"
	"github.com/zue-log/zue/server"
)

// setupFlags holds the flags for the first user and the topics that the server creates at startup.
type setupFlags struct{ adminUser, adminPasswordFile, topicsFile string }

// readSetup reads the files of --admin-password-file and --topics-file. It returns the errors in the lines of the
// topics file, and reports all others through check.
func (c *config) readSetup(check checker) (err error) {
	setup := &c.member.Setup
	if c.adminPasswordFile != "" {
		setup.Admin = c.adminUser
		setup.AdminPassword, err = program.FirstLine(c.adminPasswordFile, "\r\n")
		err = cmp.Or(err, program.CheckPassword(setup.AdminPassword))
		check(err == nil, "admin-password-file", "%v", err)
		if err == nil {
			err = setup.Validate()
			check(err == nil, "admin-user", "%v", err)
		}
	}
	check(c.adminPasswordFile != "" || c.adminUser == defaultAdmin, "admin-user", "needs --admin-password-file")
	if c.topicsFile == "" {
		return nil
	}
	text, err := os.ReadFile(program.FromCaller(c.topicsFile))
	check(err == nil, "topics-file", "%v", err)
	setup.Topics, err = parseTopics(c.topicsFile, text)
	return err
}

// defaultAdmin is the default of --admin-user.
const defaultAdmin = "admin"

// parseTopics parses a file with a topic on each line, such as "orders partitions=4 retention.ms=86400000".
func parseTopics(path string, text []byte) (topics []server.Topic, err error) {
	f := conf.File{Path: path}
	for words := range f.Lines(text) {
		t, err := parseTopic(words)
		if err != nil {
			f.Errorf("%v", err)
		} else if f.Once("topic " + t.Name) {
			topics = append(topics, t)
		}
	}
	return topics, f.Err()
}

// parseTopic parses one line of the topics file: the topic's name, followed by name=value settings.
func parseTopic(words []string) (t server.Topic, err error) {
	t = server.Topic{Name: words[0], Settings: map[string]string{}}
	for _, word := range words[1:] {
		name, value, ok := strings.Cut(word, "=")
		if _, twice := t.Settings[name]; !ok || twice {
			return t, fmt.Errorf(
				"%q: must be a setting that the line does not have yet, such as partitions=4 or retention.ms=86400000",
				word)
		}
		t.Settings[name] = value
	}
	if text, ok := t.Settings["partitions"]; ok {
		delete(t.Settings, "partitions")
		if t.Partitions, err = strconv.Atoi(text); err != nil || t.Partitions < 1 {
			return t, errors.New("partitions: must be a number, at least 1")
		}
	}
	return t, t.Validate()
}
