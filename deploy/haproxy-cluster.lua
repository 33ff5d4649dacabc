-- Follows which hostnames each node serves, for haproxy-cluster.cfg. Any node accepts any client, so a list that is stale
-- or missing only makes the nodes forward.

-- How long a node may hold a request for its list while that does not change. After a reload, the old process ends only
-- when its last such request has.
local WAIT_S = 3
-- A node that does not answer a request within this time is taken to have lost its hostnames.
local SILENT_S = WAIT_S + 2
-- A client waits up to this long for a hostname that has left its node to arrive at another. Without the wait it would
-- reach some node first, and be forwarded for as long as it stays connected. Keep it 4 s above DROVER_NODE_LEASE.
local MOVE_S = 12
-- For the same reason, a client waits up to this long after a start or a reload for the first lists.
local START_S = 2

local token = assert(os.getenv("DROVER_READ_TOKEN"), "DROVER_READ_TOKEN is not set")

-- For each server:
--   host, port  its private listener
--   tag         the ETag of its list; nil if the list must be fetched in any case
--   names       the set of its hostnames
--   leaving     the hostnames that have left it, each with the time until which its clients wait
--   was_asked   whether the first request has ended
local nodes = {}
local started_at

local function now()
    local time = core.now()
    return time.sec + time.usec / 1e6
end

-- The first value of a response's header.
local function header(response, name)
    local values = response.headers and response.headers[name]
    return values and values[0]
end

-- Waits until the node's list changes. Returns the status, which is 304 if it has not, or nil if there is no answer.
-- This uses a plain socket, which tells at once that a node has died. The HTTP client would first try again for seconds.
local function await_change(node)
    local request = ("HEAD /hostnames?node=self&wait=%d HTTP/1.0\r\nAuthorization: Bearer %s\r\nIf-None-Match: %s\r\n\r\n")
        :format(WAIT_S, token, node.tag or '"none"')
    local socket = core.tcp()
    socket:settimeout(SILENT_S)
    local answer = socket:connect(node.host, node.port) and socket:send(request) and socket:receive("*a")
    socket:close()
    return answer and tonumber(answer:match("^HTTP/%S+ (%d+)"))
end

-- Returns the status, the list and its tag, or nil if there is no whole answer.
-- This uses the HTTP client, because a plain socket stalls on an answer that exceeds HAProxy's buffer.
local function fetch(node)
    local response = core.httpclient():get({
        url = ("http://%s:%d/hostnames?node=self"):format(node.host, node.port),
        -- With a tag, the node answers from memory and does not wait for the database.
        headers = { ["authorization"] = { "Bearer " .. token }, ["if-none-match"] = { node.tag or '"none"' } },
        timeout = SILENT_S * 1000,
    })

    -- HAProxy reports a failed request as a page of its own, which has no date.
    if not response or not header(response, "date") then
        return nil
    end
    local list = response.body or ""
    if response.status == 200 and #list < tonumber(header(response, "content-length") or 0) then
        return nil
    end
    return response.status, list, header(response, "etag")
end

local function replace(node, list)
    local names = {}
    for name in list:gmatch("(%S+) %S+\n") do
        names[name] = true
    end

    local leaving, time = {}, now()
    for name, deadline in pairs(node.leaving) do
        if deadline > time then
            leaving[name] = deadline
        end
    end
    for name in pairs(node.names) do
        if not names[name] then
            leaving[name] = time + MOVE_S
        end
    end
    node.names, node.leaving = names, leaving
end

-- Takes the node's next list, if there is one within WAIT_S. Returns what went wrong, if anything did.
local function update(node)
    local status, list, tag = await_change(node)
    if status == 200 then
        status, list, tag = fetch(node)
    end

    if status == 200 then
        node.tag = tag
        replace(node, list)
    elseif not status then
        node.tag = nil
        replace(node, "")
        return "no answer"
    elseif status ~= 304 then
        -- The node is alive and keeps its hostnames, so its clients have no move to wait for.
        node.tag, node.names, node.leaving = nil, {}, {}
        return "status " .. status
    end
end

-- Keeps a node's list up to date. It returns when HAProxy is stopping, because an open request keeps the process alive.
local function follow(server, node)
    local last_problem
    while core.get_info()["Stopping"] ~= 1 do
        -- An error of the script counts as a problem too, and must not end the task.
        local _, problem = pcall(update, node)
        node.was_asked = true

        if problem and problem ~= last_problem then
            core.Warning(("cannot get the hostnames of %s: %s"):format(server, problem))
        end
        last_problem = problem
        -- The pause also bounds the work while workspaces are created one after another.
        core.msleep(problem and 500 or 100)
    end
end

-- Returns the server that has the hostname. If none has, returns nil and the time until which to wait for one.
local function find_owner(name)
    local deadline = 0
    for server, node in pairs(nodes) do
        if node.names[name] then
            return server
        end
        deadline = math.max(deadline, node.leaving[name] or 0)
        if not node.was_asked then
            deadline = math.max(deadline, started_at + START_S)
        end
    end
    return nil, deadline
end

for server, host, port in (os.getenv("DROVER_NODES") or ""):gmatch("(%S+)=(%S+):(%d+)") do
    nodes[server] = { host = host, port = tonumber(port), names = {}, leaving = {} }
    core.register_task(function() follow(server, nodes[server]) end)
end

core.register_init(function() started_at = now() end)

core.register_action("find-owner", { "tcp-req" }, function(txn)
    local name = (txn.f:req_ssl_sni() or ""):lower()
    while true do
        local server, deadline = find_owner(name)
        if server then
            return txn:set_var("sess.owner", server)
        end
        if now() >= deadline then
            return
        end
        core.msleep(100)
    end
end)
