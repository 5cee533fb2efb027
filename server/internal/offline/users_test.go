package offline

import (
	"bytes"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/backup"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/member"
)

// running is a server with a client that has authenticated with the server's key.
type running struct {
	*client.Client
	t      *testing.T
	member *server.Member
}

// startIn starts a server in a data directory. bucketDir may be empty.
func startIn(t *testing.T, dir, bucketDir string) running {
	o := server.MemberOptions{Dir: dir, Storage: storage.Options{SegmentBytes: 1 << 20}}
	if bucketDir != "" {
		o.Backup = replication.Backup{Bucket: bucket.Dir{Path: bucketDir}, Interval: 100 * time.Millisecond}
	}
	return connectTo(t, member.Start(t, o), dir)
}

func connectTo(t *testing.T, m *server.Member, dir string) running {
	keys, err := server.ReadSecrets(filepath.Join(dir, server.AdminKeyFile))
	require.NoError(t, err)
	c, err := client.Dial(t.Context(), []string{m.Addr().String()},
		client.Options{User: api.KeyUser(keys[0]), Password: keys[0]})
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return running{c, t, m}
}

func (s running) stop() {
	s.Close()
	member.Stop(s.t, s.member)
}

// upload appends a record, and waits until the bucket has it.
func (s running) upload(value string) {
	_, err := s.Append(s.t.Context(), nil, []byte(value))
	require.NoError(s.t, err)
	harness.Eventually(s.t, "the upload", func() error {
		st, err := s.Status(s.t.Context())
		if err == nil && (st.Bucket.EndOffset < st.EndOffset || st.Bucket.NewestBaseBackup.IsZero()) {
			return fmt.Errorf("%+v", st.Bucket)
		}
		return err
	})
}

// backUp writes a backup into a directory, and as an archive. It returns the paths of the base backup and of the
// archive.
func (s running) backUp(dir string) (base, archive string) {
	from, err := s.Backup(s.t.Context())
	require.NoError(s.t, err)
	defer from.Close()
	var b bytes.Buffer
	_, err = backup.ToArchive(s.t.Context(), from, &b, backup.Options{})
	require.NoError(s.t, err)
	archive = filepath.Join(s.t.TempDir(), "zue.tar")
	require.NoError(s.t, os.WriteFile(archive, b.Bytes(), 0o600))
	result, err := backup.ToBucket(s.t.Context(), from, bucket.Dir{Path: dir}, backup.Options{})
	require.NoError(s.t, err)
	return result.Path, archive
}

// accepts reports whether a client with these credentials can append.
func (s running) accepts(user, password string) bool {
	c, err := client.Dial(s.t.Context(), []string{s.member.Addr().String()},
		client.Options{User: user, Password: password})
	if err != nil {
		return false
	}
	defer c.Close()
	_, err = c.Append(s.t.Context(), nil, nil)
	return err == nil
}

func (s running) users() []api.User {
	users, err := s.Users(s.t.Context())
	require.NoError(s.t, err)
	return users
}

// auditLog returns the records of changes, as root reads them over HTTP.
func (s running) auditLog() string {
	response, err := http.Get(fmt.Sprintf("http://root:new%%20password@%s/v1/topics/%s/records",
		s.member.Addr(), wire.AuditTopic))
	require.NoError(s.t, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	require.NoError(s.t, err)
	return string(body)
}

// filesWith returns the files that match a pattern and contain a text.
func filesWith(t *testing.T, pattern, text string) (found []string) {
	paths, err := filepath.Glob(pattern)
	require.NoError(t, err)
	for _, path := range paths {
		data, err := os.ReadFile(path)
		require.NoError(t, err)
		if bytes.Contains(data, []byte(text)) {
			found = append(found, path)
		}
	}
	require.NotEmpty(t, found, "%s in %s", text, pattern)
	return found
}

// damageText changes each occurrence of a text in the files that match a pattern.
func damageText(t *testing.T, pattern, text string) {
	for _, path := range filesWith(t, pattern, text) {
		data, err := os.ReadFile(path)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(path, bytes.ReplaceAll(data, []byte(text), []byte("#"+text[1:])), 0o600))
	}
}

func copyOf(t *testing.T, dir string) string {
	to := t.TempDir()
	require.NoError(t, os.CopyFS(to, os.DirFS(dir)))
	return to
}

// revocations is a stopped server that has deleted the topic "orders", and then revoked credentials and permissions.
type revocations struct {
	dir, bucket, backups, archive string
	withoutUsers, beforeDeletion  string // base backups
	older, newest                 []api.User
}

func newRevocations(t *testing.T) *revocations {
	h := &revocations{dir: t.TempDir(), bucket: t.TempDir(), backups: t.TempDir()}
	s, ctx := startIn(t, h.dir, h.bucket), t.Context()
	s.upload("before the first user")
	h.withoutUsers, _ = s.backUp(h.backups)
	for _, name := range []string{"root", "leaver", "app"} {
		require.NoError(t, s.AddUser(ctx, name, "old password"))
	}
	grant := api.ACL{Permission: api.PermissionWrite, Pattern: "*"}
	require.NoError(t, s.Grant(ctx, "User:app", grant))
	_, token, err := s.CreateToken(ctx, "root", client.TokenOptions{})
	require.NoError(t, err)
	require.NoError(t, s.CreateTopics(ctx, 1, "orders"))
	s.upload("before the deletion")
	h.older = s.users()
	h.beforeDeletion, _ = s.backUp(h.backups)
	require.NoError(t, client.PurgeTopics(ctx, s.Client, "orders"))
	s.upload("after the deletion")
	require.NoError(t, s.RevokeToken(ctx, "root", token))
	require.NoError(t, s.DeleteUser(ctx, "leaver"))
	require.NoError(t, s.Revoke(ctx, "User:app", grant))
	require.NoError(t, s.SetPassword(ctx, "root", "new password"))
	require.NoError(t, s.AddUser(ctx, "newcomer", "new password"))
	s.upload("the last record")
	h.newest = s.users()
	_, h.archive = s.backUp(h.backups)
	s.stop()
	return h
}

func TestRestoreKeepsNewestUsers(t *testing.T) {
	h := newRevocations(t)
	withGap, damaged := copyOf(t, h.bucket), copyOf(t, h.backups)
	for _, path := range filesWith(t, withGap+"/log/*/*", "after the deletion") {
		require.NoError(t, os.Remove(path))
	}
	damageText(t, damaged+"/segments/*/*", "after the deletion")
	const deletion = "--before-deletion-of=orders"
	for name, args := range map[string][]string{
		"bucket": {h.bucket, deletion}, "backups": {h.backups, deletion}, "archive": {h.archive, deletion}, "data directory": {h.dir, deletion},
		"older base": {h.beforeDeletion}, "gap": {withGap, "--until=7"}, "damaged": {strings.Replace(h.beforeDeletion, h.backups, damaged, 1)},
		"no users in base": {h.withoutUsers}, "no users in bucket": {h.bucket, "--until=1"}, "no users in archive": {h.archive, "--until=1"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			text := succeeds(t, append([]string{"restore", args[0], dir}, args[1:]...)...)
			s := startIn(t, dir, "")
			require.Equal(t, h.newest, s.users())
			auditLog := s.auditLog()
			require.Regexp(t, `(?s)cluster restored.*later change kept.*newcomer`, auditLog)
			require.Equal(t, !strings.HasPrefix(name, "no users"), strings.Contains(auditLog, "user added"))
			require.False(t, s.accepts("", ""))
			require.True(t, s.accepts("root", "new password"))
			require.NoError(t, s.DeleteUser(t.Context(), "newcomer"))
			require.Contains(t, text, `user "newcomer" was added`)
			require.Equal(t, name == "gap" || name == "damaged",
				strings.Contains(text, "may have had later changes of users"), text)
		})
	}
	require.NotContains(t, succeeds(t, "restore", h.bucket, t.TempDir(), "--json"), `"changes"`)

	dir := t.TempDir()
	text := succeeds(t, "restore", h.bucket, dir, deletion, "--users=restored")
	require.Regexp(t, `(?s)"app" lost the ACL write on \*.*"leaver" was deleted.*"root" got another password.*"root" lost the token`, text)
	require.Equal(t, h.older, startIn(t, dir, "").users())

	dir = t.TempDir()
	require.Contains(t, succeeds(t, "restore", h.withoutUsers, dir, "--users=restored"), server.AdminKeyFile)
	s := startIn(t, dir, "")
	require.Empty(t, s.users())
	require.False(t, s.accepts("", ""))
	_, archive := s.backUp(t.TempDir())
	dir = t.TempDir()
	succeeds(t, "restore", archive, dir)
	require.False(t, startIn(t, dir, "").accepts("", ""), "a backup of such a cluster needs authentication, too")
}

// Damage can hide the entry that raised the format level, so the level alone does not show that users are too new.
func TestRestoreRefusesUsersOfNewerVersion(t *testing.T) {
	dir := t.TempDir()
	s := startIn(t, dir, "")
	require.NoError(t, s.AddUser(t.Context(), "root", "old password"))
	older := s.users()
	s.stop()
	dir, offset := withUserRecord(t, dir, "user\tnewer", `{"roles":["zue-admin"],"disabled":true}`)
	beforeRecord := fmt.Sprint("--until=", offset)
	for _, flags := range [][]string{nil, {"--accept-loss=users"}} {
		text := fails(t, append([]string{"restore", dir, t.TempDir(), beforeRecord}, flags...)...)
		require.Regexp(t, `"disabled".*install a newer program, or add --users restored`, text)
	}
	require.Contains(t, fails(t, "restore", dir, t.TempDir(), "--users=restored"), `"disabled"`)

	restored := t.TempDir()
	require.Contains(t, succeeds(t, "restore", dir, restored, beforeRecord, "--users=restored"), "cannot list them")
	require.Equal(t, older, startIn(t, restored, "").users())
}

// withUserRecord returns a copy of a data directory whose table of users has a further record, and a matching digest.
// It also returns the global offset of that record.
func withUserRecord(t *testing.T, dir, key, value string) (string, uint64) {
	src, err := rebuild.Open(t.Context(), dir, rebuild.Options{})
	require.NoError(t, err)
	defer src.Close()
	state, err := src.State(t.Context(), wire.UsersTopic)
	require.NoError(t, err)
	var header struct {
		Version      int
		Seed, Digest []byte
	}
	require.NoError(t, json.Unmarshal(state.Values["header"], &header))
	hash := sha256.Sum256([]byte(key + "\x00" + value))
	subtle.XORBytes(header.Digest, header.Digest, hash[:])
	sealed, err := json.Marshal(map[string]any{"version": header.Version, "seed": header.Seed, "digest": header.Digest})
	require.NoError(t, err)
	requireAuthentication(src)
	// A restore cannot end at the start of a rebuilt log, so repeat the old header first.
	src.ExtraRecords.Records = []batch.Record{{Key: []byte("header"), Value: state.Values["header"]}}
	src.OtherRecords = []rebuild.TopicRecords{{Topic: src.ExtraRecords.Topic, Records: []batch.Record{
		{Key: []byte(key), Value: []byte(value)},
		{Key: []byte("header"), Value: sealed},
	}}}
	changed := t.TempDir()
	_, err = src.Install(t.Context(), changed)
	require.NoError(t, err)
	return changed, src.End.Offset + 1
}

func TestSalvageOfUsers(t *testing.T) {
	h := newRevocations(t)
	damaged := func(text string) string {
		dir := copyOf(t, h.dir)
		damageText(t, dir+"/*.log", text)
		return dir
	}
	for _, harmless := range []string{"leaver", "the last record"} {
		dir := damaged(harmless)
		require.Contains(t, succeeds(t, "salvage", dir, "--yes"), "zue-server restore file://"+h.bucket)
		s := startIn(t, dir, "")
		require.Equal(t, h.newest, s.users())
		require.Contains(t, s.auditLog(), "cluster recovered")
	}

	dir := damaged("newcomer")
	require.Contains(t, fails(t, "salvage", dir, "--yes"), "--accept-loss users")
	require.Contains(t, succeeds(t, "salvage", dir, "--yes", "--accept-loss=users"), `user "app"`)

	dir = damaged(wire.UsersTopic)
	require.NoError(t, os.Remove(filepath.Join(dir, server.AuthRequiredFile)))
	text := succeeds(t, "salvage", dir, "--yes", "--accept-loss=users")
	require.Contains(t, text, "has the hashes")
	require.NotContains(t, text, "- none")
	require.False(t, startIn(t, dir, "").accepts("", ""))
}

// Without one record in the middle, the others could allow what no table of users has ever allowed.
func TestLostDenyACLNeedsConsent(t *testing.T) {
	dir, backups, ctx := t.TempDir(), t.TempDir(), t.Context()
	s := startIn(t, dir, "")
	require.NoError(t, s.AddUser(ctx, "root", "a password"))
	older, _ := s.backUp(backups)
	require.NoError(t, s.Grant(ctx, "User:*", api.ACL{Permission: api.PermissionRead, Pattern: "salaries", Deny: true}))
	require.NoError(t, s.Grant(ctx, "User:*", api.ACL{Permission: api.PermissionRead, Pattern: "*"}))
	s.backUp(backups)
	s.stop()
	damageText(t, dir+"/*.log", "salaries")
	damageText(t, backups+"/segments/*/*", "salaries")

	restored := t.TempDir()
	for result, args := range map[string][]string{dir: {"salvage", dir, "--yes"}, restored: {"restore", older, restored}} {
		require.Contains(t, fails(t, args...), "--accept-loss users")
		succeeds(t, append(args, "--accept-loss=users")...)
		require.True(t, startIn(t, result, "").accepts("root", "a password"))
	}
}

// The ACLs that deny access to a topic do not match the name that salvage makes up for it.
func TestSalvageClosesRenamedTopics(t *testing.T) {
	dir, ctx := t.TempDir(), t.Context()
	s := startIn(t, dir, "")
	require.NoError(t, s.AddUser(ctx, "root", "a password"))
	require.NoError(t, s.AddUser(ctx, "intern", "a password"))
	require.NoError(t, s.CreateTopics(ctx, 1, "hr.salaries"))
	topic, err := s.Topic(ctx, "hr.salaries")
	require.NoError(t, err)
	_, _, err = topic.Append(ctx, nil, []byte("secret"))
	require.NoError(t, err)
	require.NoError(t, s.Grant(ctx, "User:intern",
		api.ACL{Permission: api.PermissionRead, Pattern: "*"},
		api.ACL{Permission: api.PermissionRead, Pattern: "hr.*", Deny: true}))
	s.stop()
	damageText(t, dir+"/*.log", "salaries")

	renamed := regexp.MustCompile(`recovered-\d+`).FindString(succeeds(t, "salvage", dir, "--yes"))
	s = startIn(t, dir, "")
	for user, status := range map[string]int{"root": http.StatusOK, "intern": http.StatusForbidden} {
		response, err := http.Get(fmt.Sprintf("http://%s:a%%20password@%s/v1/topics/%s/records",
			user, s.member.Addr(), renamed))
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		require.Equal(t, status, response.StatusCode, user)
	}
}
