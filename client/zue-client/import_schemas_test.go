package main

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// startSchemaImport starts two servers. The source has the topics orders and users. from and registry are its flags.
func startSchemaImport(t *testing.T) (source, target registryNode, from, registry string) {
	source, target = startRegistryNode(t), startRegistryNode(t)
	source.ok("topic create orders")
	source.ok("topic create users")
	return source, target, " --from " + source.address(), " --from-registry http://" + source.address()
}

const finishQuickly = "import finish --quiet-for 1ms"

func TestImportSchemas(t *testing.T) {
	t.Parallel()
	source, target, from, registry := startSchemaImport(t)
	source.register("shop/money", recordWith("Money", "int"))
	source.register("orders-value --reference Money=shop/money:1", recordWith("Order", "Money"))
	source.register("retired", recordWith("Old", "int"))
	source.register("archive --reference Old=retired:1", recordWith("Archive", "Old"))
	source.register("users-value --type json", `{"type":"object"}`)
	source.register("erased", `"bytes"`)
	for _, args := range []string{"archive", "retired", "erased", "erased --permanent"} {
		source.ok("schema delete --yes " + args)
	}
	source.ok("schema alter --compatibility NONE")
	source.ok("schema alter users-value --compatibility FORWARD --mode READONLY")
	source.run(exitOK, "from before the validation", "produce orders")
	source.ok("topic alter orders confluent.value.schema.validation=true")
	orders := from + " --topics orders"

	require.Contains(t, target.ok("import plan"+orders), "validation=true: needs the source's schemas")
	require.Contains(t, target.ok("import plan"+orders+registry), "would copy 5 of 5 schema versions in 5 subjects")
	require.Empty(t, target.ok("schema list --deleted -J"))
	require.Contains(t, target.ok("import run"+orders+registry), "and 5 schema versions")
	require.NotContains(t, target.ok("import run"+orders+registry), "schema version")
	require.Contains(t, target.run(exitFailed, `"int"`, "schema register intruder -"), "until the import is finished")
	target.fails("import run"+orders, "missing: --from-registry")
	target.fails(finishQuickly+from, "missing: --from-registry")

	// These changes need no new id, so the highest id remains that of the erased schema.
	source.ok("schema delete --yes orders-value")
	source.ok("schema delete --yes shop/money")
	source.register("shop/money", recordWith("Money", "int"))
	source.register("orders-value", recordWith("Money", "int"))
	target.ok(finishQuickly + from + registry)
	for _, args := range []string{
		"list --deleted", "list orders-value", "list shop/money", "show --id 2 -J", "show --id 4 -J", "show --id 5 -J",
		"alter", "alter users-value -J",
	} {
		require.Equal(t, source.ok("schema "+args), target.ok("schema "+args), args)
	}
	require.Contains(t, target.run(exitFailed, "no schema", "produce orders"), "schema")
	require.Contains(t, target.register("new", `"int"`), "with id 100007\n")
}

func TestImportSchemasInSteps(t *testing.T) {
	t.Parallel()
	source, target, from, registry := startSchemaImport(t)
	source.register("orders-value", `"int"`)
	source.register("users-value", `"int"`)
	source.register("frozen", `"int"`)
	source.ok("schema alter orders-value --compatibility FULL")
	source.ok("schema alter users-value --mode READONLY")
	target.ok(finishQuickly + from + " --topics orders")
	require.Contains(t, target.ok(finishQuickly+from+registry), "copied 3 more schema versions")

	target.ok("schema alter orders-value --compatibility NONE")
	target.register("orders-value", `"string"`)
	source.ok("schema delete orders-value --yes")
	source.ok("schema alter users-value --mode default")
	source.ok("schema alter frozen --compatibility FULL")
	source.register("users-value", `"long"`)
	source.ok("schema alter --mode READONLY")
	target.ok("schema alter frozen --mode READONLY")
	before := target.ok("schema list orders-value")
	got := target.ok(finishQuickly + from + registry + " --topics users")
	require.Contains(t, got, "orders-value, version 1: the source has deleted it")
	require.Contains(t, got, "subject frozen: compatibility is FULL in the source, but Zue keeps BACKWARD")
	require.Contains(t, got, "Zue's registry is in the mode READONLY")
	target.ok(finishQuickly + from + registry)
	target.ok("schema alter --mode READWRITE")
	target.ok(finishQuickly + from + registry)
	require.Equal(t, before, target.ok("schema list orders-value"))
	require.Equal(t, source.ok("schema show users-value"), target.ok("schema show users-value"))

	source.ok("schema alter --mode READWRITE")
	source.register("orders-value", `"bytes"`)
	target.fails(finishQuickly+from+registry, "orders-value, version 2: it has id 3 in the source, but id 100002")
}

func TestImportFollowsSchemas(t *testing.T) {
	t.Parallel()
	source, target, from, registry := startSchemaImport(t)
	source.register("orders-value", `"int"`)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	ended := make(chan result, 1)
	args := strings.Fields("import run --follow --exclude default --nodes " + target.address() + from + registry)
	go func() { ended <- runCommand(ctx, nil, args...) }()
	await := func(line string) {
		harness.Eventually(t, line, func() error {
			if got := runOn(t, target.port)("", line); got.code != exitOK {
				return errors.New(got.stderr)
			}
			return nil
		})
	}
	await("topic describe users")
	source.register("orders-value", `"long"`)
	await("schema show --id 2")
	cancel()
	require.Equal(t, exitOK, (<-ended).code)
	require.Contains(t, target.ok(finishQuickly+from+registry+" --topics orders"), "is in the mode IMPORT")
	require.Contains(t, target.ok("import abort --yes"), "schema alter --mode READWRITE")
}

// Zue keeps the version that the source has erased, and so cannot delete the version to which it refers.
func TestImportContinuesAfterCleanupOfSource(t *testing.T) {
	t.Parallel()
	source, target, from, registry := startSchemaImport(t)
	command := "import run --topics orders" + from + registry
	source.register("money", recordWith("Money", "int"))
	source.register("old-value --reference Money=money:1", recordWith("Old", "Money"))
	target.ok(command)
	for _, args := range []string{"old-value", "old-value --permanent", "money"} {
		source.ok("schema delete --yes " + args)
	}
	source.register("orders-value", `"int"`)
	require.Contains(t, target.ok(command), "money, version 1: the source has deleted it, but")
	target.ok("schema show orders-value")
}

func TestImportRefusesSchemaIDsInUse(t *testing.T) {
	t.Parallel()
	source, target, from, registry := startSchemaImport(t)
	from += " --topics orders"
	target.fails("import run"+from+registry, "shows no subjects")
	source.register("orders-value", `"int"`)
	source.register("users-value", `"long"`)
	source.ok("schema alter --compatibility NONE")
	target.register("trial", `"string"`)
	for _, command := range []string{"import plan", "import run --follow", finishQuickly} {
		target.fails(command+from+registry, "its id 1 stands for another schema, of subject trial")
	}
	target.register("other", `"string"`) // the registry is still open
	require.NotContains(t, target.ok("topic list"), "orders")
	target.ok("import plan --skip-schemas" + from)
	require.Contains(t, target.ok(finishQuickly+from+registry+" --exclude-subjects orders-.*"),
		"compatibility is NONE in the source, but Zue keeps BACKWARD")
	require.Contains(t, target.ok("schema alter trial"), "BACKWARD and the mode READWRITE")

	// Only the server knows that an erased schema had the id.
	for _, args := range []string{"trial", "trial --permanent", "other", "other --permanent"} {
		target.ok("schema delete --yes " + args)
	}
	target.fails("import run"+from+registry+" --topics users", "cannot import the schemas: subject orders-value")
	require.NotContains(t, target.ok("topic list"), "users")
}

// startForeignRegistry serves what Zue's registry cannot have, with TLS and authentication. It returns the flags
// without the credentials, and a file with the password, which is also the token.
func startForeignRegistry(t *testing.T) (flags, secretFile string) {
	responses := map[string]string{
		"/subjects": `["good", "rules", "invalid", "loop", "dangling", ":.staging:good"]`,
		"/config":   `{"compatibilityLevel": "FULL", "compatibilityGroup": "major", "validateFields": false}`,
	}
	id := 0
	add := func(subject string, versions ...string) {
		path := "/subjects/" + subject + "/versions"
		var numbers []string
		for i, members := range versions {
			id++
			number := fmt.Sprint(2*i + 1)
			numbers = append(numbers, number)
			responses[path+"/"+number] = fmt.Sprintf(`{"subject":%q,"version":%s,"id":%d,%s}`,
				subject, number, id, members)
		}
		responses[path] = "[" + strings.Join(numbers, ",") + "]"
	}
	add("good", `"schema": "{ \"type\": \"int\" }", "metadata": {"properties": {"owner": "ann"}}`,
		`"schema": "\"long\"", "ruleSet": {"domainRules": []}`, `"schema": "{\"type\":\"long\"}"`)
	add("rules", `"schema": "\"int\"", "ruleSet": {"encodingRules": [{"name": "encrypt"}]}`)
	add("invalid", `"schema": "{"`)
	add("loop", `"schema": "\"A\"", "references": [{"name": "A", "subject": "loop", "version": 1}]`)
	add("dangling", `"schema": "\"A\"", "references": [{"name": "A", "subject": "gone", "version": 1}]`)
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		user, password, _ := r.BasicAuth()
		switch {
		case user+":"+password != "mover:secret" && r.Header.Get("Authorization") != "Bearer secret":
			w.WriteHeader(http.StatusUnauthorized)
		case responses[r.URL.Path] == "":
			w.WriteHeader(http.StatusNotFound)
		default:
			fmt.Fprint(w, responses[r.URL.Path])
		}
	}))
	t.Cleanup(server.Close)
	ca, secretFile := filepath.Join(t.TempDir(), "ca.pem"), filepath.Join(t.TempDir(), "secret")
	certificate := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	require.NoError(t, os.WriteFile(ca, certificate, 0o600))
	require.NoError(t, os.WriteFile(secretFile, []byte("secret\n"), 0o600))
	return " --from-registry " + server.URL + " --from-registry-tls-ca " + ca, secretFile
}

func TestImportSchemasFromForeignRegistry(t *testing.T) {
	t.Parallel()
	_, target, from, _ := startSchemaImport(t)
	registry, secret := startForeignRegistry(t)
	from += " --topics orders" + registry
	target.fails("import run --follow"+from, "status 401")
	require.NotContains(t, target.run(exitUsage, "", "import plan --from-registry https://a:hunter2@b"), "hunter2")
	plan := target.run(exitFailed, "", "import plan"+from+" --from-registry-token-file "+secret)
	for _, want := range []string{
		":.staging:good: Zue has no contexts", "rules, version 1: it has rules", "invalid, version 1: it is invalid in Zue",
		"loop, version 1: it is invalid in Zue", "it refers to subject gone", "does not have the setting compatibilityGroup",
	} {
		require.Contains(t, plan, want)
	}
	from += " --from-registry-user mover --from-registry-password-file " + secret
	target.fails("import run"+from, "use --exclude-subjects")
	require.Empty(t, target.ok("schema list -J"))
	require.Contains(t, target.ok(finishQuickly+from+" --exclude-subjects [^g].*"), "subject rules: it matches")
	require.Contains(t, target.ok("schema show --id 1 -J"), `"owner":"ann"`)
	require.NotContains(t, target.ok("schema show --id 2 -J"), "owner")
	require.Regexp(t, `1 +1 +AVRO\n3 +2 +AVRO\n5 +3 +AVRO\n.*FULL and the mode READWRITE`,
		target.ok("schema list good"))
}

func TestImportNoticesForgottenOrWrongRegistry(t *testing.T) {
	t.Parallel()
	source, target, from, registry := startSchemaImport(t)
	from += " --topics orders"
	source.register("orders-value", `"int"`)
	source.run(exitOK, "5", "produce orders --value-subject orders-value")
	unrelated := startRegistryNode(t)
	unrelated.register("ages-value", `"long"`)
	for _, command := range []string{"import plan", "import run", finishQuickly} {
		target.fails(command+from, "seems to have the schema id 1")
		target.fails(command+from+" --from-registry http://"+unrelated.address(), "check --from-registry")
	}
	target.ok(finishQuickly + from + registry)
	require.Equal(t, "5\n", target.ok("consume orders"))
}

// The registry of a staging cluster has the same subjects as the right one, but other schemas under their ids.
func TestImportRefusesRegistryThatDoesNotFitTheRecords(t *testing.T) {
	t.Parallel()
	source, target, from, registry := startSchemaImport(t)
	from += " --topics orders"
	source.register("orders-value", recordWith("Order", "int"))
	source.register("orders-value", recordWith("Order", "long"))
	source.run(exitOK, `{"n":5}`, "produce orders --value-subject orders-value --value-version 1")
	source.run(exitOK, strings.Repeat(`{"n":6}`+"\n", 100), "produce orders --value-subject orders-value")
	staging := func(schemas ...string) string { // pairs of a subject and a type
		n := startRegistryNode(t)
		n.ok("schema alter --compatibility NONE")
		for i := 0; i < len(schemas); i += 2 {
			n.register(schemas[i], recordWith("Order", schemas[i+1]))
		}
		return " --from-registry http://" + n.address()
	}
	otherType := staging("orders-value", "int", "orders-value", "string")
	for wrong, want := range map[string]string{
		otherType: "do not match the schema with id 2",
		staging("orders-value", "int", "users-value", "long"): "id 2, which belongs to subject users-value",
		staging("orders-value", "int"):                        "id 2, which the registry does not have",
	} {
		for _, command := range []string{"import plan", "import run", finishQuickly} {
			target.fails(command+from+wrong, want)
		}
	}
	require.Empty(t, target.ok("schema list --deleted -J"), "the ids are still free")

	other := startRegistryNode(t)
	other.ok("import run --allow-undecodable" + from + otherType)
	other.fails(finishQuickly+from+otherType, "do not match")
	other.ok(finishQuickly + " --allow-undecodable" + from + otherType)

	target.ok(finishQuickly + from + " --skip-schemas")
	target.fails(finishQuickly+from+otherType, "do not match")
	target.ok(finishQuickly + from + registry)
	require.Equal(t, `{"n":6}`+"\n", target.ok("consume orders --last 1"))
}
