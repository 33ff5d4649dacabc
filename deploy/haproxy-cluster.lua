-- Follows which hostnames each node serves, for haproxy-cluster.cfg. Any node accepts any client, so a list that is stale
-- or missing only makes the nodes forward.

-- How long a node may hold a request for its list while that does not change.
local WAIT_S = 3
-- A client waits up to this long for a hostname that has left its node to arrive at another. Without the wait it would
-- reach some node first, and be forwarded for as long as it stays connected. Keep it 4 s above DROVER_NODE_LEASE.
local MOVE_S = 12

local token = assert(os.getenv("DROVER_READ_TOKEN"), "DROVER_READ_TOKEN is not set")
-- For each server, the set of its hostnames.
local served = {}
-- For each server, the hostnames that have left it, and until when its clients wait.
local moving = {}

-- Returns the status, the tag and the body, or nothing if there is no whole answer.
local function ask(host, port, tag)
    local socket = core.tcp()
    socket:settimeout(WAIT_S + 2)
    local answer = socket:connect(host, port)
        and socket:send(("GET /hostnames?node=self&wait=%d HTTP/1.0\r\nAuthorization: Bearer %s\r\n%s\r\n"):format(
            WAIT_S, token, tag and ("If-None-Match: " .. tag .. "\r\n") or ""))
        and socket:receive("*a")
    socket:close()
    local last = answer and select(2, answer:find("\r\n\r\n", 1, true))
    if not last then return end
    local head, body = answer:sub(1, last):lower(), answer:sub(last + 1)
    if #body < tonumber(head:match("\ncontent%-length: (%d+)") or 0) then return end
    return head:match("^%S+ (%d+)"), head:match("\netag: (%S+)"), body
end

local function replace(server, list)
    local names, now = {}, core.now().sec
    for name in list:gmatch("(%S+) %S+\n") do
        names[name] = true
    end
    local waits = {}
    for name in pairs(served[server]) do
        if not names[name] then waits[name] = now + MOVE_S end
    end
    for name, deadline in pairs(moving[server]) do
        if deadline > now then waits[name] = waits[name] or deadline end
    end
    served[server], moving[server] = names, waits
end

local function follow(server, host, port)
    local tag, problem
    while true do
        local has_run, status, new_tag, list = pcall(ask, host, port, tag)
        if status == "200" then
            tag, problem = new_tag, nil
            replace(server, list)
            -- Bounds the work while workspaces are created one after another.
            core.msleep(100)
        elseif status ~= "304" then
            if problem ~= (status or "no answer") then
                problem = status or "no answer"
                core.Warning(("cannot get the hostnames of %s: %s"):format(server, problem))
            end
            tag = nil
            if has_run and status then
                -- The node is alive and keeps its hostnames, so its clients have no move to wait for.
                served[server], moving[server] = {}, {}
            else
                replace(server, "")
            end
            core.msleep(500)
        end
    end
end

for server, host, port in (os.getenv("DROVER_NODES") or ""):gmatch("(%S+)=(%S+):(%d+)") do
    served[server], moving[server] = {}, {}
    core.register_task(function() follow(server, host, tonumber(port)) end)
end

core.register_action("find-owner", { "tcp-req" }, function(txn)
    local name = (txn.f:req_ssl_sni() or ""):lower()
    while true do
        local deadline = 0
        for server, names in pairs(served) do
            if names[name] then return txn:set_var("sess.owner", server) end
            deadline = math.max(deadline, moving[server][name] or 0)
        end
        if core.now().sec >= deadline then return end
        core.msleep(100)
    end
end)
