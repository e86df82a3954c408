#Requires -Version 7.4
#Requires -RunAsAdministrator
# Tests the zip archive of a release on real Windows, for what Wine cannot show. The release's Linux binary is the proxy
# and the signer, in WSL 2. This adds a user and changes ~/.ssh, so run it only on a disposable machine.
#
# Run it as `tests/windows/runner.ps1 -Dist DIR`. It needs Git for Windows, and openssh-server in WSL 2. It checks:
#
# - the service: its account and start type, a restart after a kill and after an exit with an error, the drain at a
#   stop, an upgrade, and its removal;
# - access lists: what a second user can read and write, and that `mesh doctor` reports a readable key;
# - PowerShell 5.1 and 7: join files and configs from `>` and from pipes, and the commands that `mesh` prints;
# - ssh and scp of Windows and of Git, with the lines of `mesh ssh-config`.
param([Parameter(Mandatory)] [string] $Dist)

Set-StrictMode -Version 3
$ErrorActionPreference = 'Stop'
[Console]::OutputEncoding = [Text.UTF8Encoding]::new($false)

$Dist = (Resolve-Path $Dist).Path
$shared = "$env:SystemDrive\mesh-test"
# Each of these characters needs care in PowerShell, in sh or in ssh's config.
$work = "$shared\a b's 5%\Jos$([char]0xe9)"
$mesh = "$work\mesh.exe"
$installed = "$env:ProgramFiles\mesh\mesh.exe"
$data = "$env:ProgramData\mesh"
$config, $key, $log = "$data\a1\a1.toml", "$data\a1\state\a1.join", "$data\a1\log\mesh.log"
$shells = 'powershell.exe', 'pwsh.exe'
# `net user` asks for a confirmation of a longer one.
$password = "Aa1-$(New-Guid)".Substring(0, 14)
$children = [Collections.Generic.List[Diagnostics.Process]]::new()
$failures = [Collections.Generic.List[string]]::new()

Add-Type -TypeDefinition @'
using System;
using System.ComponentModel;
using System.IO;
using System.Runtime.InteropServices;
using System.Security.Principal;
using Microsoft.Win32.SafeHandles;

public static class OtherUser {
    const int Interactive = 2;

    [DllImport("advapi32.dll", CharSet = CharSet.Unicode, SetLastError = true)]
    static extern bool LogonUser(string name, string domain, string password, int kind, int provider, out SafeAccessTokenHandle token);

    // Any error other than a denial is thrown, so that a wrong path does not count as protected.
    public static bool CanOpen(string name, string password, string path, FileMode mode, FileAccess access) {
        if (!LogonUser(name, ".", password, Interactive, 0, out var token)) throw new Win32Exception();
        using (token) {
            return WindowsIdentity.RunImpersonated(token, () => {
                try {
                    File.Open(path, mode, access, FileShare.ReadWrite | FileShare.Delete).Dispose();
                    return true;
                } catch (UnauthorizedAccessException) {
                    return false;
                }
            });
        }
    }
}
'@

function Assert($Condition, [string] $Failure) {
    if (-not $Condition) { throw $Failure }
}

# An error of the condition counts as false.
function Wait-Until([string] $What, [scriptblock] $Condition) {
    $deadline, $reason = (Get-Date).AddSeconds(120), ''
    while ((Get-Date) -lt $deadline) {
        try { if (& $Condition) { return } } catch { $reason = ": $_" }
        Start-Sleep -Milliseconds 200
    }
    throw "timed out waiting until $What$reason"
}

# Returns both outputs of a program as one text, and throws if the program fails.
function Invoke-Program([string] $Program, [string[]] $Arguments) {
    $output = (& $Program @Arguments 2>&1 | ForEach-Object { "$_" }) -join "`n"
    Assert ($LASTEXITCODE -eq 0) "$Program $Arguments ended with ${LASTEXITCODE}:`n$output"
    $output
}

# Runs a line as if it had been pasted into this shell. The line must end with a program.
function Invoke-Pasted([string] $Shell, [string] $Line) {
    Set-Content "$shared\pasted.ps1" -Encoding utf8BOM -Value '$global:LASTEXITCODE = 99', $Line, 'exit $LASTEXITCODE'
    Invoke-Program $Shell '-NoProfile', '-NonInteractive', '-ExecutionPolicy', 'Bypass', '-File', "$shared\pasted.ps1"
}

function Get-Match([string] $Text, [string] $Pattern) {
    Assert ($Text -match $Pattern) "no match for $Pattern in:`n$Text"
    $Matches[1]
}

function Start-Child([string] $Name, [string] $Program, [string] $Arguments) {
    $outputs = @{ RedirectStandardOutput = "$shared\$Name.out"; RedirectStandardError = "$shared\$Name.log" }
    $child = Start-Process $Program $Arguments -NoNewWindow -PassThru @outputs
    $children.Add($child)
    $child
}

function Get-Agent { Get-CimInstance Win32_Service -Filter "Name = 'mesh-a1'" }

function Test-Metric([string] $Line, [int] $Port = 7481) {
    (Invoke-WebRequest "http://127.0.0.1:$Port/metrics" -NoProxy -TimeoutSec 5).Content -split "`n" -contains $Line
}

# Returns the process id.
function Wait-Connected([int] $FormerProcess = 0) {
    Wait-Until 'a new process of the service has connected' {
        $agent = Get-Agent
        $agent.State -eq 'Running' -and $agent.ProcessId -ne $FormerProcess -and (Test-Metric 'mesh_agent_connected_proxies 1')
    }
    (Get-Agent).ProcessId
}

function Test-OtherUser([string] $Path, [IO.FileMode] $Mode, [IO.FileAccess] $Access) {
    [OtherUser]::CanOpen('mesh-other', $password, $Path, $Mode, $Access)
}

function Assert-Accounts([string] $Path, [string] $Account) {
    $sid = [Security.Principal.SecurityIdentifier]
    $expected = 'S-1-5-18', 'S-1-5-32-544', [Security.Principal.NTAccount]::new($Account).Translate($sid).Value
    $found = (Get-Acl -LiteralPath $Path).GetAccessRules($true, $true, $sid) | ForEach-Object { $_.IdentityReference.Value }
    # OWNER RIGHTS only limits what the owner may do.
    $others = @($found | Where-Object { $_ -notin $expected -and $_ -ne 'S-1-3-4' })
    Assert ($others.Count -eq 0 -and $found -contains $expected[2]) "$Path is open to $found"
}

# Later cases run after a failure, so that one run shows all problems.
function Test-Case([string] $Name, [scriptblock] $Body) {
    try {
        & $Body | Out-Null
        Write-Host "ok      $Name"
    } catch {
        $failures.Add($Name)
        Write-Host "FAILED  $Name`n$_`n$($_.ScriptStackTrace)"
    }
}

function Expand-Release {
    foreach ($path in $shared, $data, $installed) { Assert (-not (Test-Path $path)) "$path exists: use a fresh machine" }
    New-Item -ItemType Directory -Force $work, "$HOME\.ssh" | Out-Null
    $zip = (Get-Item "$Dist\mesh-*-windows-x86_64.zip").FullName
    Assert (Select-String (Get-FileHash $zip).Hash "$Dist\SHA256SUMS") "SHA256SUMS lacks the checksum of $zip"
    Expand-Archive $zip $work
    Copy-Item "$Dist\mesh-*-linux-x86_64.tar.gz" "$shared\linux.tar.gz"
}

# Issues all identities on Windows, and starts sshd, the signer and the proxy. Returns the address of WSL.
function Start-Linux {
    $address = Get-Match (Invoke-Program wsl.exe '--exec', 'hostname', '-I') '(\d+\.\d+\.\d+\.\d+)'
    $null = Invoke-Program $mesh 'certs', 'init', '--cluster', 'example.com'
    $null = Invoke-Program $mesh 'certs', 'bundle', 'proxy', 'proxy-1', '--output', 'proxy-1.join'
    foreach ($identity in ('agent', 'signer'), ('agent', 'a1'), ('enrol', 'fleet'), ('user', 'alice')) {
        $role, $name = $identity
        $null = Invoke-Program $mesh 'certs', 'bundle', $role, $name, '--proxy', $address, '--output', "$name.join"
    }
    $null = Invoke-Program "$env:SystemRoot\System32\OpenSSH\ssh-keygen.exe" '-t', 'ed25519', '-N', '', '-f', "$HOME\.ssh\id_ed25519"
    Copy-Item certs\ca.pem, certs\ca.key, proxy-1.join, signer.join, "$HOME\.ssh\id_ed25519.pub" $shared
    Set-Content "$shared\linux.sh" -NoNewline -Value @"
set -eu
mkdir -p /root/mesh /root/.ssh /run/sshd
install -m 600 -t /root/mesh ca.pem ca.key proxy-1.join signer.join
tr -d '\r' <id_ed25519.pub >>/root/.ssh/authorized_keys
tar --extract --strip-components 1 --directory /root/mesh --file linux.tar.gz
cd /root/mesh
ssh-keygen -A
/usr/sbin/sshd -o ListenAddress=${address}:2222
./mesh certs serve --dir . --join signer.join &
exec ./mesh --role proxy --join proxy-1.join --set quic.listen=${address}:7443
"@
    # WSL keeps running while this process does.
    $null = Start-Child linux wsl.exe "--user root --cd $shared --exec sh linux.sh"
    Wait-Until 'the signer has connected' { Select-String 'connected to a proxy' "$shared\linux.log" }
    $address
}

function Test-Shells {
    foreach ($shell in $shells) {
        Test-Case "$shell writes and pipes join files and configs" {
            Invoke-Pasted $shell ".\mesh certs bundle user bob --proxy $linux > bob.join"
            Invoke-Program $mesh 'logout', 'example.com'
            Invoke-Pasted $shell '.\mesh login bob.join'
            Invoke-Program $mesh 'logout', 'example.com'
            Invoke-Pasted $shell 'Get-Content alice.join | .\mesh login -'
            Invoke-Pasted $shell @'
'role = "agent"' > written.toml; "join = 'a1.join'", '[agent]', 'allow = ["127.0.0.1:22"]' >> written.toml
.\mesh config check --config written.toml
'@
        }
        Test-Case "$shell runs the commands that mesh prints" {
            Invoke-Pasted $shell (Get-Match $setup '(?m)^check: (.+)$')
            Invoke-Pasted $shell (Get-Match $setup '(?m)^next: (.+ ssh-config .+)$')
            Remove-Item "$HOME\.ssh\config"
            $written = Invoke-Pasted $shell ".\mesh setup agent a1.join --allow 127.0.0.1:22 --admin-port 7580 --metrics-port 7581 --dir $shell-files"
            # With these words, the printed command checks its config and ends.
            Invoke-Pasted $shell ((Get-Match $written '(?m)^start: (.+)$') -replace ' --config ', ' config check --config ')
        }
        Test-Case "doctor reports a readable key, and its remedy works in $shell" {
            $doctor = 'doctor', '--config', $config
            Get-Match (Invoke-Program $mesh $doctor) '(?m)^(ok) +access '
            Invoke-Program icacls.exe $key, '/grant', '*S-1-5-32-545:R'
            Assert (Test-OtherUser $key Open Read) 'icacls has not made the key readable'
            Invoke-Pasted $shell (Get-Match (Invoke-Program $mesh $doctor) 'access .*can read the key.*\n.*run `(.+)`')
            Assert (-not (Test-OtherUser $key Open Read)) 'the key is still readable'
            Get-Match (Invoke-Program $mesh $doctor) '(?m)^(ok) +access '
        }
    }
}

function Test-Ssh {
    $bytes = [byte[]]::new(32MB)
    [Random]::new(1).NextBytes($bytes)
    [IO.File]::WriteAllBytes("$work\sent", $bytes)
    $options = '-o', 'BatchMode=yes', '-o', 'StrictHostKeyChecking=accept-new', '-o', 'User=root'
    foreach ($tools in "$env:SystemRoot\System32\OpenSSH", "$env:ProgramFiles\Git\usr\bin") {
        Test-Case "ssh and scp of $tools" {
            Remove-Item "$HOME\.ssh\config", received -ErrorAction Ignore
            Invoke-Pasted powershell.exe '.\mesh ssh-config a1 --target service:ssh --append'
            Get-Match (Invoke-Program "$tools\ssh.exe" ($options + 'a1.example.com', 'uname')) '(?m)^(Linux)$'
            Invoke-Program "$tools\scp.exe" ($options + 'sent', 'a1.example.com:copy')
            Invoke-Program "$tools\scp.exe" ($options + 'a1.example.com:copy', 'received')
            Assert ((Get-FileHash sent).Hash -eq (Get-FileHash received).Hash) 'scp has changed the file'

            $ssh = Start-Child "ssh-$($children.Count)" "$tools\ssh.exe" "$options a1.example.com `"echo up; sleep 600`""
            Wait-Until 'ssh has logged in' { Select-String '^up' "$shared\ssh-$($children.Count - 1).out" }
            $ssh.Kill()
            Wait-Until 'the ProxyCommand has ended' { -not (Get-Process mesh | Where-Object Path -EQ $mesh) }
        }
    }
}

function Test-AccessLists {
    Test-Case 'another user can neither read keys nor change the service' {
        Assert (Test-OtherUser $installed Open Read) 'the other user cannot even read the program'
        $login = (Get-ChildItem "$env:LOCALAPPDATA\mesh\logins" -Recurse -File | Select-Object -First 1).FullName
        foreach ($file in $key, $login, "$work\a1.join", "$work\certs\ca.key") {
            Assert (-not (Test-OtherUser $file Open Read)) "the other user can read $file"
        }
        foreach ($file in $key, $config, $log) {
            Assert (-not (Test-OtherUser $file Open Write)) "the other user can write $file"
        }
        foreach ($dir in $data, "$data\a1", "$data\a1\state", "$data\a1\log", (Split-Path $installed)) {
            Assert (-not (Test-OtherUser "$dir\new" CreateNew Write)) "the other user can create files in $dir"
        }
        Assert-Accounts $key 'NT SERVICE\mesh-a1'
    }
    Test-Case 'a second service enrols, and saves a key that the first cannot read' {
        Invoke-Program $mesh 'setup', 'agent', 'fleet.join', '--allow', '127.0.0.1:22', '--admin-port', '7680', '--metrics-port', '7681'
        try {
            Wait-Until 'it has connected' { Test-Metric 'mesh_agent_connected_proxies 1' 7681 }
            $keys = @(Get-ChildItem "$data\fleet\state" -Recurse -Filter *.join)
            Assert ($keys.Count -ge 2) "the state has no identity beside the enrolment file: $keys"
            $keys | ForEach-Object { Assert-Accounts $_.FullName 'NT SERVICE\mesh-fleet' }
        } finally {
            Invoke-Program $mesh 'setup', 'remove', 'fleet'
        }
        Assert ((Get-Agent).State -eq 'Running' -and (Test-Path $installed)) 'the removal has affected the other service'
    }
}

function Test-Service {
    Test-Case 'the service starts at boot, and runs under its own account' {
        Assert ($setup -notmatch '(?m)^warning: ') $setup
        $agent = Get-Agent
        Assert ($agent.StartMode -eq 'Auto') "the start type is $($agent.StartMode)"
        Assert ($agent.PathName.StartsWith("`"$installed`" ")) "the command is $($agent.PathName)"
        $account = (Get-Process -Id $agent.ProcessId -IncludeUserName).UserName
        Assert ($account -eq 'NT SERVICE\mesh-a1') "the account is $account"
        Assert (Select-String 'connected to a proxy' $log) 'the log lacks the connection'
    }
    Test-Case 'the service restarts after a kill' {
        $former = Wait-Connected
        Stop-Process -Id $former -Force
        Wait-Connected $former
    }
    Test-Case 'the service restarts after an exit with an error' {
        $text = Get-Content -Raw $config
        Stop-Service mesh-a1
        try {
            Set-Content $config -NoNewline -Value "no_such_key = 1`n$text"
            Start-Service mesh-a1 -ErrorAction Ignore
            Wait-Until 'the service has failed' { (Select-String no_such_key $log) -and (Get-Agent).State -eq 'Stopped' }
        } finally {
            Set-Content $config -NoNewline -Value $text
        }
        Wait-Connected
    }
    Test-Case 'the service drains when it is stopped' {
        Start-Service mesh-a1
        Wait-Connected
        $forward = Start-Child forward $mesh 'forward 7001:a1/127.0.0.1:7000'
        $listener = [Net.Sockets.TcpListener]::new([Net.IPAddress]::Loopback, 7000)
        $listener.Start()
        Wait-Until 'the forward listens' { Get-NetTCPConnection -LocalPort 7001 -State Listen }
        $client = [Net.Sockets.TcpClient]::new('127.0.0.1', 7001)
        Wait-Until 'the agent has dialed' { $listener.Pending() }
        $server = $listener.AcceptTcpClient()
        Invoke-Program sc.exe 'stop', 'mesh-a1'
        Wait-Until 'the agent drains' { Test-Metric 'mesh_draining 1' }
        foreach ($ends in ($client, $server), ($server, $client)) {
            $ends[1].ReceiveTimeout = 20000
            $ends[0].GetStream().WriteByte(7)
            Assert ($ends[1].GetStream().ReadByte() -eq 7) 'the stream has ended during the drain'
        }
        Assert ((Get-Agent).State -eq 'Stop Pending') "the state during the drain is $((Get-Agent).State)"
        $client, $server, $listener | ForEach-Object { $_.Dispose() }
        Wait-Until 'the service has stopped' { (Get-Agent).State -eq 'Stopped' }
        Assert ((Get-Agent).ExitCode -eq 0) "the exit code is $((Get-Agent).ExitCode)"
        $forward.Kill()
    }
    Test-Case 'a newer program replaces the running one' {
        Start-Service mesh-a1
        $former = Wait-Connected
        # Windows ignores bytes after the end of a program.
        $newer = (Copy-Item $mesh "$shared\mesh.exe" -PassThru).FullName
        Add-Content $newer 'newer'
        Invoke-Program $newer 'setup', 'agent', $key, '--keep-config'
        Assert ((Get-FileHash $installed).Hash -eq (Get-FileHash $newer).Hash) 'the older program is still installed'
        Wait-Connected $former
    }
}

Expand-Release
Push-Location $work
try {
    $null = Invoke-Program net.exe 'user', 'mesh-other', $password, '/add'
    $linux = Start-Linux
    $setup = Invoke-Pasted powershell.exe ".\mesh setup agent a1.join --allow 127.0.0.1:7000 --service ssh=${linux}:2222"
    $null = Wait-Connected
    $null = Invoke-Program $mesh 'login', 'alice.join'

    Test-AccessLists
    Test-Shells
    Test-Ssh
    Test-Service

    Copy-Item $log "$shared\service.log"
    Test-Case 'the printed command removes the service, its key and its program' {
        Invoke-Pasted powershell.exe (Get-Match $setup '(?m)^remove: (.+)$')
        Wait-Until 'the service is deleted' { -not (Get-Agent) }
        foreach ($path in $data, $installed) { Assert (-not (Test-Path $path)) "$path still exists" }
    }
    Assert ($failures.Count -eq 0) "these cases have failed: $($failures -join '; ')"
} catch {
    Get-Item "$shared\*.log", $log -ErrorAction Ignore | ForEach-Object { "== $_"; Get-Content $_ -Tail 100 }
    throw
} finally {
    $children | ForEach-Object { $_.Kill($true) }
    Pop-Location
}
